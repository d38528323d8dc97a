package object

import (
	"bytes"
	"context"
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/storage/layout"
)

// A writtenValue identifies a value that was written to the cluster. It includes the SDK's ETag, so
// that it does not rely on versions being unique across a replacement of the cluster.
type writtenValue struct {
	key     string
	version uint64
	etag    string
}

// s3ETag returns the ETag of the origin's object with the given version, or "" unless the origin is S3.
// The driver of S3 uses ETags as versions.
func (ns *Namespace) s3ETag(originVersion string) string {
	if !ns.hasS3Origin() {
		return ""
	}
	return layout.ContentVersion(originVersion)
}

func (ns *Namespace) hasS3Origin() bool { return strings.HasPrefix(ns.Info().Origin, "s3://") }

// S3ETagOf returns the kvd.Info.S3ETag of a listed value.
func (ns *Namespace) S3ETagOf(it Item) string {
	if it.GatewayETag != "" {
		return ""
	}
	return ns.s3ETag(it.originVersion)
}

// InfoWithS3ETag is like Info, but sets S3ETag.
func (r *Reader) InfoWithS3ETag(ctx context.Context) (Info, error) {
	return r.ns.withS3ETag(ctx, &r.object, r.info)
}

// withS3ETag sets the S3ETag of info, which describes o.
func (ns *Namespace) withS3ETag(ctx context.Context, o *Object, info Info) (Info, error) {
	if info.GatewayETag != "" || !ns.hasS3Origin() {
		return info, nil
	}
	if o.InOrigin() && o.Manifest.OriginKey == "" {
		info.S3ETag = ns.s3ETag(o.Manifest.OriginVersion)
		return info, nil
	}
	f, isLive := ns.finder.(*liveFinder)
	if !isLive {
		return info, nil
	}
	value := writtenValue{key: string(o.Key), version: o.Version, etag: info.ETag}
	if etag, ok := f.s3ETags.Get(value); ok {
		info.S3ETag = etag
		return info, nil
	}
	// An upload does not rewrite the record of its value, so only a listing of the record has the object's
	// version. Info.Dirty cannot spare that request, because it stays set until earlier changes are uploaded too.
	records, err := f.readOverlay(ctx, Query{Prefix: o.Key}, 1)
	if err != nil {
		return Info{}, fmt.Errorf("look up the ETag in the bucket: %w", err)
	}
	for _, record := range records.items {
		if bytes.Equal(record.Key, o.Key) && record.Version == o.Version {
			info.S3ETag = ns.S3ETagOf(record.Item)
		}
	}
	if info.S3ETag != "" { // otherwise the value may be uploaded at any moment
		f.s3ETags.Put(value, info.S3ETag)
	}
	return info, nil
}
