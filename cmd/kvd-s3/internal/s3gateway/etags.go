package s3gateway

import (
	"cmp"
	"crypto/md5"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// # ETags
//
// S3 clients take an ETag without a hyphen for the MD5 hash of the contents. They use it to verify
// transfers and to find changed files, and some compare only sizes if there is none. An object
// therefore has the first of these ETags that exists:
//
//  1. The ETag that a gateway stored with the contents. As in S3, that is the MD5 hash of a PUT, or
//     the multipartETag of parts that were uploaded. A copy has the ETag of its source.
//  2. The ETag of the object in an S3 origin.
//  3. The SDK's ETag, which has a hyphen.
//
// The cluster forgets the first ETag some time after the upload. If the origin's ETag is not the same
// hash, the upload has put the hash in the object's metadata, where rclone finds it. S3's ETag is the
// hash only if kvd has uploaded the file with one PUT, as it does up to 8 MiB, and has not copied or
// renamed it. The hash is lost in a directory without extended attributes, as on NFS version 3, or if
// the file's own metadata leaves no room for the 33 bytes of the entry.
//
// A file that is written through a mount thus has the third ETag until its upload, and then the
// second. A download that began before the upload still names the third in If-Match, and must not
// fail. Conditions therefore accept the SDK's ETag too, which identifies the contents just as well.
//
// A multipart upload keeps the ETag of its response, because rclone's check would otherwise race
// with the upload to the origin. In an immutable namespace, writing the same contents again keeps
// the old ETag.
//
// Uploading every value with one PUT would make the origin's ETag the hash, but the leader would
// send up to 5 GiB over one connection while all later changes wait. Taking the ETag from the
// metadata would cost a listing one HEAD request for each object. Reconsider this design if clients
// need the hashes of a mount's files before their upload.

// etagOf returns an object's ETag, without quotes. info must have been asked to include S3ETag.
func etagOf(info kvd.Info) string { return cmp.Or(info.GatewayETag, info.S3ETag, info.ETag) }

// etagOfItem is like etagOf for a listed object.
func etagOfItem(item kvd.Item) string {
	return etagOf(kvd.Info{GatewayETag: item.GatewayETag, S3ETag: item.S3ETag, ETag: item.ETag})
}

// etagFor is like etagOf, but returns the SDK's ETag if one of a request's conditions names it. The
// conditions may be nil.
func etagFor(info kvd.Info, conditions ...*string) string {
	for _, condition := range conditions {
		if condition != nil && strings.Trim(*condition, `"`) == info.ETag {
			return info.ETag
		}
	}
	return etagOf(info)
}

// storedETag returns the ETag for the response to a write, given the version that the write returned
// and the ETag that it asked for. The result differs only in an immutable namespace, where writing an
// object's contents again succeeds but changes nothing, so that the object keeps its first ETag.
func (r *request) storedETag(bucket, key string, version uint64, requested string) (string, error) {
	c, err := r.bucket(bucket)
	if err != nil || !c.Immutable() {
		return requested, err
	}
	info, err := c.Stat(r.ctx, []byte(key))
	switch {
	case errors.Is(err, kvd.ErrDenied): // the caller may only write, and so sees no other ETag
		return requested, nil
	case ignoreNotFound(err) != nil:
		return "", err
	case info.Version != version: // the object has expired
		return requested, nil
	}
	return etagOf(info), nil
}

// multipartETag returns the ETag that S3 gives an object with the given parts: the MD5 hash of their
// hashes, a hyphen, and their number. It returns "" if a part's ETag is no MD5 hash, as for a part
// that was copied without reading it.
func multipartETag(parts []kvd.Part) string {
	var hashes []byte
	for _, part := range parts {
		hash, err := hex.DecodeString(part.ETag)
		if err != nil || len(hash) != md5.Size {
			return ""
		}
		hashes = append(hashes, hash...)
	}
	return fmt.Sprintf("%x-%d", md5.Sum(hashes), len(parts))
}
