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
// hash, the upload has put the hash in the object's metadata, where rclone finds it.
//
// A file that is written through a mount thus has the third ETag until its upload, and then the
// second. A download that began before the upload still names the third in If-Match, and must not
// fail. Conditions therefore accept the SDK's ETag too, which identifies the contents just as well.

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
