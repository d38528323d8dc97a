package s3gateway

import (
	"context"
	"net/url"
	"strconv"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// A listQuery selects a page of a listing.
type listQuery struct {
	prefix, delimiter, after string
	limit                    int
}

// A page is a part of a listing.
type page struct {
	items     []kvd.Item
	truncated bool
	skipped   kvd.Skipped
}

// list returns a page. S3 has no way to say that names are missing from it, so kvd's own response
// headers do. Most clients ignore those, so the log says it too.
func (r *request) list(bucket string, q listQuery) (page, error) {
	p, err := r.fetchPage(bucket, q)
	if p.skipped.Count > 0 {
		r.http.Set("X-Kvd-Skipped-Count", strconv.FormatInt(p.skipped.Count, 10))
		r.http.Set("X-Kvd-Skipped-Example", url.PathEscape(p.skipped.Example))
		r.log.Warn("a listing omits names in the origin that kvd cannot serve",
			"bucket", bucket, "prefix", q.prefix, "count", p.skipped.Count, "example", p.skipped.Example)
	}
	return p, err
}

func (r *request) fetchPage(bucket string, q listQuery) (page, error) {
	c, err := r.bucket(bucket)
	if err != nil || q.limit == 0 {
		return page{}, err
	}
	var p page
	items := c.List(r.ctx, []byte(q.prefix), core.KeysOnly(), core.CountSkipped(&p.skipped),
		core.Delimiter([]byte(q.delimiter)), core.StartAfter([]byte(q.after)), core.Limit(q.limit+1))
	for item, err := range items {
		if err != nil {
			return page{}, err
		}
		if len(p.items) == q.limit {
			p.truncated = true
			break
		}
		p.items = append(p.items, item)
	}
	return p, nil
}

func (p page) lastKey() string { return string(p.items[len(p.items)-1].Key) }

func (p page) entries(e keyEncoding) (objects []s3response.Object, prefixes []types.CommonPrefix) {
	for _, item := range p.items {
		key := e.encode(string(item.Key))
		if item.IsPrefix {
			prefixes = append(prefixes, types.CommonPrefix{Prefix: key})
			continue
		}
		objects = append(objects, s3response.Object{
			Key:          key,
			Size:         aws.Int64(item.Size),
			ETag:         quote(etagOfItem(item)),
			LastModified: aws.Time(httpTime(item.ModTime)),
			StorageClass: types.ObjectStorageClassStandard,
		})
	}
	return objects, prefixes
}

// A keyEncoding is how a client wants keys in a listing. XML cannot represent all of them as they are.
type keyEncoding types.EncodingType

const urlEncoding = keyEncoding(types.EncodingTypeUrl)

func (r *request) keyEncoding() keyEncoding {
	if keyEncoding(r.http.Query("encoding-type")) == urlEncoding {
		return urlEncoding
	}
	return ""
}

// pathEscapes keeps slashes, as S3 does, and spells spaces in the way that all decoders accept.
var pathEscapes = strings.NewReplacer("%2F", "/", "+", "%20")

// encode returns nil for an empty key.
func (e keyEncoding) encode(key string) *string {
	if e == urlEncoding {
		key = pathEscapes.Replace(url.QueryEscape(key))
	}
	return backend.GetPtrFromString(key)
}

func (bucketBackend) ListObjects(ctx context.Context, in *s3.ListObjectsInput) (s3response.ListObjectsResult, error) {
	r := requestOf(ctx)
	p, err := r.list(*in.Bucket,
		listQuery{prefix: *in.Prefix, delimiter: *in.Delimiter, after: *in.Marker, limit: int(*in.MaxKeys)})
	e := r.keyEncoding()
	out := s3response.ListObjectsResult{
		Name:         in.Bucket,
		Prefix:       e.encode(*in.Prefix),
		Delimiter:    e.encode(*in.Delimiter),
		Marker:       e.encode(*in.Marker),
		MaxKeys:      in.MaxKeys,
		IsTruncated:  &p.truncated,
		EncodingType: types.EncodingType(e),
	}
	out.Contents, out.CommonPrefixes = p.entries(e)
	if p.truncated {
		out.NextMarker = e.encode(p.lastKey())
	}
	return out, err
}

func (bucketBackend) ListObjectsV2(
	ctx context.Context, in *s3.ListObjectsV2Input,
) (s3response.ListObjectsV2Result, error) {
	r := requestOf(ctx)
	after, err := url.QueryUnescape(*in.ContinuationToken)
	if err != nil {
		return s3response.ListObjectsV2Result{}, s3err.GetAPIError(s3err.ErrInvalidRequest)
	}
	p, err := r.list(*in.Bucket, listQuery{
		prefix:    *in.Prefix,
		delimiter: *in.Delimiter,
		after:     max(after, *in.StartAfter),
		limit:     int(*in.MaxKeys),
	})
	e := r.keyEncoding()
	out := s3response.ListObjectsV2Result{
		Name:              in.Bucket,
		Prefix:            e.encode(*in.Prefix),
		Delimiter:         e.encode(*in.Delimiter),
		StartAfter:        e.encode(*in.StartAfter),
		ContinuationToken: backend.GetPtrFromString(*in.ContinuationToken),
		KeyCount:          aws.Int32(int32(len(p.items))),
		MaxKeys:           in.MaxKeys,
		IsTruncated:       &p.truncated,
		EncodingType:      types.EncodingType(e),
	}
	out.Contents, out.CommonPrefixes = p.entries(e)
	if p.truncated {
		out.NextContinuationToken = urlEncoding.encode(p.lastKey())
	}
	return out, err
}
