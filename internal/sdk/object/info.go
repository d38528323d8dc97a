package object

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/storage/layout"
)

// Info describes one version of a value.
type Info = kvd.Info

func setAttributes(info *Info, encoded string) {
	attributes, _ := layout.DecodeAttributes([]byte(encoded)) // validated before they were stored
	info.ETag = cmp.Or(layout.InheritedETag(attributes.GatewayETag), attributes.ETag, info.ETag)
	etag, committed := layout.SplitGatewayETag(attributes.GatewayETag)
	info.GatewayETag = etag
	info.CommitTime = Time(committed)
	info.ContentType = attributes.ContentType
	info.Metadata = attributes.Metadata
	info.Headers = attributes.Headers
}

// AttributesOf returns the content type, metadata and headers of a value.
func AttributesOf(info *Info) layout.Attributes {
	return layout.Attributes{ContentType: info.ContentType, Metadata: info.Metadata, Headers: info.Headers}
}

// StatOptions selects the parts of an Info that can cost further requests.
type StatOptions struct {
	OriginAttributes bool // the attributes that only an origin has
	S3ETag           bool
}

// Stat describes a key's value without reading it.
func (ns *Namespace) Stat(
	ctx context.Context, key []byte, consistency read.Consistency, opts StatOptions,
) (Info, error) {
	o, err := ns.Lookup(ctx, key, read.Options{Consistency: consistency, Attributes: true, OmitValue: true})
	if err != nil {
		return Info{}, err
	}
	info, err := ns.describe(ctx, &o, consistency)
	if err == nil && opts.S3ETag {
		info, err = ns.withS3ETag(ctx, &o, info)
	}
	if err != nil || !opts.OriginAttributes {
		return info, err
	}
	return ns.withOriginAttributes(ctx, &o, info)
}

// withOriginAttributes adds to info the attributes of o that only the origin has. If the origin
// fails, it sets AttributesUnknown instead of returning an error, so that cached data stays usable.
func (ns *Namespace) withOriginAttributes(ctx context.Context, o *Object, info Info) (Info, error) {
	if !o.LacksAttributes() {
		return info, nil
	}
	encoded, _, err := ns.originAttributes(ctx, o, false)
	if err != nil && !errors.Is(err, kvd.ErrOrigin) {
		return Info{}, err
	}
	info.AttributesUnknown = err != nil
	setAttributes(&info, encoded)
	return info, nil
}

// originAttributes is like chunk.Reader.Attributes for an object that is InOrigin.
func (ns *Namespace) originAttributes(ctx context.Context, o *Object, verify bool) (string, bool, error) {
	q := chunk.AttributesQuery{Key: o.Key, Manifest: o.Manifest, ModTime: o.ModTime, Verify: verify}
	return ns.layers.Chunks.Attributes(ctx, q)
}

func (ns *Namespace) describe(ctx context.Context, o *Object, consistency read.Consistency) (info Info, err error) {
	info = Info{Size: o.Size(), Version: o.Version, Expires: Time(o.Expiry), ModTime: Time(o.ModTime)}
	switch {
	case o.Manifest != nil:
		info.Digest = o.Manifest.Digest
		info.ETag = o.Manifest.ETag()
	case o.Omitted != nil:
		info.Digest = o.Omitted.Digest
		info.ETag = layout.ETag(info.Digest)
	default:
		info.Digest = layout.Digest(o.Data)
		info.ETag = layout.ETag(info.Digest)
	}
	setAttributes(&info, o.Attributes)
	info.Dirty, err = ns.dirty(ctx, o, consistency)
	return info, err
}

// Time converts Unix milliseconds to a time, mapping zero to the zero time.
func Time(unixMS int64) time.Time {
	if unixMS == 0 {
		return time.Time{}
	}
	return time.UnixMilli(unixMS)
}

// unixMillis converts a time to Unix milliseconds, mapping the zero time to zero.
func unixMillis(t time.Time) int64 {
	if t.IsZero() {
		return 0
	}
	return t.UnixMilli()
}
