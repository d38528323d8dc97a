package s3gateway

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3err"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// firstReadBytes is how much of a response is read before its status is chosen. A failure up to
// there gives an error that clients retry; a later one can only close the connection.
const firstReadBytes = 256 << 10

func (r *request) stat(bucket, key string) (kvd.Info, error) {
	c, err := r.bucket(bucket)
	if err != nil {
		return kvd.Info{}, err
	}
	return c.Stat(r.ctx, []byte(key), core.WithAttributes(), core.WithS3ETag())
}

// open returns a Reader that is closed with r.
func (r *request) open(bucket, key string) (*core.Reader, error) {
	c, err := r.bucket(bucket)
	if err != nil {
		return nil, err
	}
	reader, err := c.Open(r.ctx, []byte(key))
	if err == nil {
		r.onClose(func() { _ = reader.Close() })
	}
	return reader, err
}

// A selection is the part of an object that a request asks for.
type selection struct {
	offset, length int64
	contentRange   *string // nil for the whole object
	etag           string  // the ETag that the request's conditions were checked against
}

// selectBytes applies a request's conditions and range to an object. Every object consists of one
// part, however it was uploaded.
func (r *request) selectBytes(
	info kvd.Info, conditions backend.PreConditions, byteRange string, part *int32,
) (selection, error) {
	etag := etagFor(info, conditions.IfMatch, conditions.IfNoneMatch)
	if err := checkConditions(info, conditions); err != nil {
		if errors.Is(err, s3err.GetAPIError(s3err.ErrNotModified)) {
			r.http.Set("ETag", *quote(etag))
		}
		return selection{}, err
	}
	if part != nil {
		if *part != 1 {
			return selection{}, s3err.GetInvalidPartNumberRangeErr(1, *part)
		}
		if info.Size > 0 {
			byteRange = "bytes=0-"
		}
	}
	offset, length, partial, err := backend.ParseObjectRange(info.Size, byteRange)
	s := selection{offset: offset, length: length, etag: etag}
	if partial {
		s.contentRange = aws.String(fmt.Sprintf("bytes %d-%d/%d", offset, offset+length-1, info.Size))
	}
	return s, err
}

// lastModified returns the time of an object's commit. A rename keeps the modification time, and programs such as
// s5cmd sync would take the new object for the one that they have.
func lastModified(info kvd.Info) time.Time { return httpTime(cmp.Or(info.CommitTime, info.ModTime)) }

func checkConditions(info kvd.Info, conditions backend.PreConditions) error {
	if t := conditions.IfUnmodeSince; t != nil {
		// versitygw's comparison is strict, but an object is unmodified since its own time.
		conditions.IfUnmodeSince = aws.Time(t.Add(time.Nanosecond))
	}
	etag := etagFor(info, conditions.IfMatch, conditions.IfNoneMatch)
	return backend.EvaluatePreconditions(etag, lastModified(info), conditions)
}

func (bucketBackend) HeadObject(ctx context.Context, in *s3.HeadObjectInput) (*s3.HeadObjectOutput, error) {
	r := requestOf(ctx)
	info, err := r.stat(*in.Bucket, *in.Key)
	if err != nil {
		return nil, err
	}
	s, err := r.selectBytes(info, backend.PreConditions{
		IfMatch:       in.IfMatch,
		IfNoneMatch:   in.IfNoneMatch,
		IfModSince:    in.IfModifiedSince,
		IfUnmodeSince: in.IfUnmodifiedSince,
	}, aws.ToString(in.Range), in.PartNumber)
	if err != nil {
		return nil, err
	}
	setEncryptionHeaders(r.http, info)
	o := describe(info, s)
	return &s3.HeadObjectOutput{
		AcceptRanges:            o.AcceptRanges,
		ContentLength:           o.ContentLength,
		ContentRange:            o.ContentRange,
		ETag:                    o.ETag,
		LastModified:            o.LastModified,
		StorageClass:            o.StorageClass,
		ContentType:             o.ContentType,
		Metadata:                o.Metadata,
		CacheControl:            o.CacheControl,
		ContentDisposition:      o.ContentDisposition,
		ContentEncoding:         o.ContentEncoding,
		ContentLanguage:         o.ContentLanguage,
		ExpiresString:           o.ExpiresString,
		WebsiteRedirectLocation: o.WebsiteRedirectLocation,
		TagCount:                o.TagCount,
	}, nil
}

func (bucketBackend) GetObjectTagging(ctx context.Context, bucket, key, _ string) (map[string]string, error) {
	info, err := requestOf(ctx).stat(bucket, key)
	if info.AttributesUnknown {
		return nil, errStalled
	}
	return tagsOf(info), err
}

func (bucketBackend) GetObject(ctx context.Context, in *s3.GetObjectInput) (*s3.GetObjectOutput, error) {
	r := requestOf(ctx)
	reader, err := r.open(*in.Bucket, *in.Key)
	if err != nil {
		return nil, err
	}
	info, err := reader.InfoWithS3ETag(r.ctx)
	if err != nil {
		return nil, err
	}
	s, err := r.selectBytes(info, backend.PreConditions{
		IfMatch:       in.IfMatch,
		IfNoneMatch:   in.IfNoneMatch,
		IfModSince:    in.IfModifiedSince,
		IfUnmodeSince: in.IfUnmodifiedSince,
	}, aws.ToString(in.Range), in.PartNumber)
	if err != nil {
		return nil, err
	}
	first, release, err := reader.Borrow(r.ctx, s.offset, int(min(s.length, firstReadBytes)))
	if err != nil {
		return nil, err
	}
	r.onClose(release)
	info, err = reader.Stat(r.ctx)
	if err != nil {
		return nil, err
	}
	setEncryptionHeaders(r.http, info)
	out := describe(info, s)
	out.Body = &download{request: r, reader: reader, selection: s, first: first}
	return out, nil
}

func describe(info kvd.Info, s selection) *s3.GetObjectOutput {
	header := func(name string) *string { return backend.GetPtrFromString(info.Headers[name]) }
	var tagCount *int32
	if tags := tagsOf(info); len(tags) > 0 {
		tagCount = new(int32(len(tags)))
	}
	return &s3.GetObjectOutput{
		AcceptRanges:       aws.String("bytes"),
		ContentLength:      &s.length,
		ContentRange:       s.contentRange,
		ETag:               quote(s.etag),
		LastModified:       aws.Time(lastModified(info)),
		StorageClass:       cmp.Or(types.StorageClass(info.Headers[kvd.HeaderStorageClass]), types.StorageClassStandard),
		TagCount:           tagCount,
		ContentType:        aws.String(cmp.Or(info.ContentType, defaultContentType)),
		Metadata:           userMetadata(info),
		CacheControl:       header(kvd.HeaderCacheControl),
		ContentDisposition: header(kvd.HeaderContentDisposition),
		ContentEncoding:    header(kvd.HeaderContentEncoding),
		ContentLanguage:    header(kvd.HeaderContentLanguage),
		ExpiresString:      header(kvd.HeaderExpires),

		WebsiteRedirectLocation: header(kvd.HeaderRedirect),
	}
}

// A download is the body of a response to GetObject. If WriteTo fails, the HTTP server closes the
// connection, and the client finds the body shorter than its Content-Length.
type download struct {
	io.ReadCloser // nil: the HTTP server prefers WriteTo
	request       *request
	reader        *core.Reader
	selection
	first []byte // the start of the selection

	dst     io.Writer
	sendErr error // the client's fault, not the cluster's
}

// WriteTo implements io.WriterTo.
func (d *download) WriteTo(w io.Writer) (int64, error) {
	d.dst = w
	n, err := d.Write(d.first)
	sent := int64(n)
	if err != nil || sent == d.length {
		return sent, err
	}
	rest, err := d.reader.WriteRange(d, d.offset+sent, d.length-sent)
	if err != nil && d.sendErr == nil {
		d.request.metrics.interrupted.Inc()
		d.request.log.Warn("response interrupted",
			"sent_bytes", sent+rest, "error", cmp.Or(context.Cause(d.request.ctx), err))
	}
	return sent + rest, err
}

// Write sends p to the client.
func (d *download) Write(p []byte) (int, error) {
	r := d.request
	r.watchdog.Stop()
	defer r.watchdog.Reset(r.stallTimeout)
	_ = r.conn.SetWriteDeadline(time.Now().Add(sendTimeout)) // fails only if the write will
	n, err := d.dst.Write(p)
	d.sendErr = err
	r.metrics.sent.Add(float64(n))
	return n, err
}

// Close implements io.Closer. The request owns the Reader.
func (d *download) Close() error { return nil }
