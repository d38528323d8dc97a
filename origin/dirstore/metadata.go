package dirstore

import (
	"os"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// metadataAttribute is the extended attribute that holds a file's stamp and its user metadata, as encoded
// [layout.Attributes]. Programs that synchronize files through kvd-s3 keep hashes in the metadata, and
// without those they compare only sizes. A file system without extended attributes stores no metadata.
const metadataAttribute = "user.kvd.metadata"

// storeMetadata gives the user metadata of w to a file whose contents have the given stamp.
func storeMetadata(f *os.File, stamp string, w origin.Write) {
	if len(w.Metadata) == 0 {
		return
	}
	metadata := map[string]string{}
	for name, value := range w.Metadata {
		metadata[strings.ToLower(name)] = value // as in a bucket
	}
	encoded := layout.Attributes{Metadata: metadata}.Storable().Encode()
	_ = unix.Fsetxattr(int(f.Fd()), metadataAttribute, append([]byte(stamp), encoded...), 0) // see metadataAttribute
}

// describeFile is like statFile, but includes the file's user metadata.
func (d *dirDriver) describeFile(fd int, key string) (origin.Object, error) {
	obj, err := d.statFile(fd, key)
	if err != nil {
		return origin.Object{}, err
	}
	var attribute [4 << 10]byte // ext4 holds no more
	n, err := unix.Fgetxattr(fd, metadataAttribute, attribute[:])
	if err != nil {
		return obj, nil
	}
	encoded, isCurrent := strings.CutPrefix(string(attribute[:n]), formatStamp(obj.Size, obj.ModTime))
	if a, err := layout.DecodeAttributes([]byte(encoded)); isCurrent && err == nil {
		obj.Attributes = string(layout.Attributes{Metadata: a.Metadata}.Encode()) // any program can set the attribute
	}
	return obj, nil
}
