package layout

// MD5Name is the entry of user metadata that has the MD5 hash of the contents, in base 64, for an object
// whose ETag is not that hash. rclone uses the same name and encoding.
const MD5Name = "md5chksum"
