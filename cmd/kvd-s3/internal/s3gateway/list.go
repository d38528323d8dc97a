package s3gateway

import (
	"context"
	"fmt"
	"net/http"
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
	prefix, delimiter string
	marker            string // where the previous page has ended; see marker.go
	after             string
	limit             int
}

// A page is a part of a listing.
type page struct {
	items   []kvd.Item
	next    string // the marker of the next page, or empty if there is none
	skipped kvd.Skipped
}

// list returns a page. S3 has no way to say that names are missing from it, and a client would copy or
// train on the rest as if that were all. Such a page is therefore an error, unless the operator has chosen
// otherwise. kvd's own response headers and the log then report the names.
func (r *request) list(bucket string, q listQuery) (page, error) {
	p, err := r.fetchPage(bucket, q)
	if err != nil || p.skipped.Count == 0 {
		return p, err
	}
	if !r.skipInvalid {
		return page{}, apiError(http.StatusBadRequest, "InvalidObjectName", fmt.Sprintf(
			"The listing would omit names in the origin that kvd cannot serve, such as %s. "+
				"Rename them in the origin, or start kvd-s3 with --skip-invalid.", p.skipped.Example))
	}
	r.http.Set("X-Kvd-Skipped-Count", strconv.FormatInt(p.skipped.Count, 10))
	r.http.Set("X-Kvd-Skipped-Example", url.PathEscape(p.skipped.Example))
	r.log.Warn("a listing omits names in the origin that kvd cannot serve",
		"bucket", bucket, "prefix", q.prefix, "count", p.skipped.Count, "example", p.skipped.Example)
	return p, nil
}

func (r *request) fetchPage(bucket string, q listQuery) (page, error) {
	c, err := r.bucket(bucket)
	if err != nil || q.limit == 0 {
		return page{}, err
	}
	if !c.CanList([]byte(q.prefix)) {
		return page{}, nil // S3 has no invalid prefixes, but only ones that match nothing.
	}
	m := marker{key: q.marker}
	if c.Origin() != "" {
		m = parseMarker(q.marker)
	}
	var p page
	opts := []core.ListOption{
		core.KeysOnly(),
		core.CountSkipped(&p.skipped),
		core.Delimiter([]byte(q.delimiter)),
		core.StartAfter([]byte(max(m.key, q.after))),
		core.Limit(q.limit + 1),
	}
	began, continues := r.clock.began(m)
	if continues {
		opts = append(opts, core.Continues(began))
	}
	ctx := core.WithScanProgress(r.ctx, func() { r.watchdog.Reset(r.stallTimeout) })
	for item, err := range c.List(ctx, []byte(q.prefix), opts...) {
		if err != nil {
			return page{}, err
		}
		if len(p.items) == q.limit {
			m.key = string(p.items[q.limit-1].Key)
			if !continues && c.IsUnsorted() {
				m = r.clock.stamp(m, began)
			}
			p.next = m.String()
			break
		}
		p.items = append(p.items, item)
	}
	return p, nil
}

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
			LastModified: aws.Time(lastModified(kvd.Info{CommitTime: item.CommitTime, ModTime: item.ModTime})),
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
		listQuery{prefix: *in.Prefix, delimiter: *in.Delimiter, marker: *in.Marker, limit: int(*in.MaxKeys)})
	e := r.keyEncoding()
	out := s3response.ListObjectsResult{
		Name:         in.Bucket,
		Prefix:       e.encode(*in.Prefix),
		Delimiter:    e.encode(*in.Delimiter),
		Marker:       e.encode(*in.Marker),
		MaxKeys:      in.MaxKeys,
		NextMarker:   e.encode(p.next),
		IsTruncated:  aws.Bool(p.next != ""),
		EncodingType: types.EncodingType(e),
	}
	out.Contents, out.CommonPrefixes = p.entries(e)
	return out, err
}

func (bucketBackend) ListObjectsV2(
	ctx context.Context, in *s3.ListObjectsV2Input,
) (s3response.ListObjectsV2Result, error) {
	r := requestOf(ctx)
	token, err := url.QueryUnescape(*in.ContinuationToken)
	if err != nil {
		return s3response.ListObjectsV2Result{}, s3err.GetAPIError(s3err.ErrInvalidRequest)
	}
	p, err := r.list(*in.Bucket, listQuery{
		prefix:    *in.Prefix,
		delimiter: *in.Delimiter,
		marker:    token,
		after:     *in.StartAfter,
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
		IsTruncated:       aws.Bool(p.next != ""),
		EncodingType:      types.EncodingType(e),
	}
	out.Contents, out.CommonPrefixes = p.entries(e)
	out.NextContinuationToken = urlEncoding.encode(p.next)
	return out, err
}
