package writeback

import (
	"crypto/md5"
	"encoding/base64"
	"encoding/hex"
	"maps"
	"strings"

	"github.com/kvd-io/kvd/storage/layout"
)

// # Hashes
//
// kvd-s3 stores the MD5 hash of a value as its ETag. Once the cluster has forgotten the value, clients
// see only what the origin has, and without a hash they may take a changed file for unchanged. An S3
// origin makes the hash the ETag of an object that arrives in a put, so a value of one part is sent
// that way. Any other object gets the hash in its metadata, where rclone looks if an ETag is no hash.

// hashOf returns the MD5 hash of a value with the given attributes, or nil if the hash is unknown.
func hashOf(a layout.Attributes) []byte {
	// A copy has the ETag and the headers of its source, and the ETags of such objects only look like hashes.
	usesKMS := strings.HasPrefix(a.Headers[layout.Encryption], "aws:kms")
	inDirectoryBucket := a.Headers[layout.StorageClass] == "EXPRESS_ONEZONE"
	etag, _ := layout.SplitGatewayETag(a.GatewayETag)
	hash, err := hex.DecodeString(etag)
	if err != nil || len(hash) != md5.Size || usesKMS || inDirectoryBucket {
		return nil
	}
	return hash
}

func (t *task) attributes() layout.Attributes {
	attributes, _ := layout.DecodeAttributes(t.change.Attributes) // validated before they were stored
	return attributes
}

// hashNeedsPut reports whether the origin would make the value's hash its ETag after a put.
func (t *task) hashNeedsPut() bool {
	return strings.HasPrefix(t.url, "s3://") && hashOf(t.attributes()) != nil
}

// metadata returns the user metadata of the value's object, with the hash if the ETag will not be that. It
// also corrects a hash that the writer has copied from the earlier contents.
func (t *task) metadata() map[string]string {
	a := t.attributes()
	hash := hashOf(a)
	_, hasHash := a.Metadata[layout.MD5Name]
	isETag := t.hashNeedsPut() && !t.multipart()
	if hash == nil || (isETag && !hasHash) {
		return a.Metadata
	}
	extended := layout.Attributes{Metadata: map[string]string{}}
	maps.Copy(extended.Metadata, a.Metadata)
	extended.Metadata[layout.MD5Name] = base64.StdEncoding.EncodeToString(hash)
	if extended.CheckWritten() != nil {
		return a.Metadata // the user's metadata leaves no room
	}
	return extended.Metadata
}
