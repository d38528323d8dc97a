package cloud

import (
	"cmp"
	"context"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	smithyhttp "github.com/aws/smithy-go/transport/http"

	"github.com/kvd-io/kvd/origin"
)

func newS3(query url.Values, a Access) (func(bucket string) api, error) {
	options, err := parseS3Options(query)
	if err != nil {
		return nil, err
	}
	return func(bucket string) api {
		b := &s3Bucket{name: bucket, options: options, keys: a.Credentials, http: a.newHTTPClient()}
		b.hasEndpoint = a.Endpoint != ""
		b.checksums = a.S3.Checksums != aws.RequestChecksumCalculationWhenRequired
		b.client.Store(s3.New(s3.Options{}, func(o *s3.Options) {
			o.BaseEndpoint = optional(a.Endpoint)
			// Self-hosted stores rarely have a DNS name for each bucket.
			style := cmp.Or(options.addressingStyle, a.S3.AddressingStyle)
			o.UsePathStyle = style == pathStyle || (style != virtualStyle && a.Endpoint != "")
			o.Region = a.S3.Region
			o.EndpointOptions.UseFIPSEndpoint = a.S3.FIPS
			o.EndpointOptions.UseDualStackEndpoint = a.S3.DualStack
			o.DisableS3ExpressSessionAuth = &a.S3.NoExpressSessions
			o.HTTPClient = regionClient{b.http}
			o.Retryer = aws.NopRetryer{} // origin.Origin does the retrying
			// The driver supplies checksums, because the SDK would send trailers, which many stores reject.
			o.RequestChecksumCalculation = aws.RequestChecksumCalculationWhenRequired
			o.ResponseChecksumValidation = aws.ResponseChecksumValidationWhenRequired
			o.Credentials = aws.CredentialsProviderFunc(b.credentials)
			if options.anonymous {
				o.Credentials = aws.AnonymousCredentials{}
			}
			if options.requesterPays {
				o.APIOptions = append(o.APIOptions, smithyhttp.SetHeaderValue(payerHeader, string(types.RequestPayerRequester)))
			}
		}))
		return b
	}, nil
}

// s3Bucket uses ETags as versions, without the quotes, which some stores omit in listings.
type s3Bucket struct {
	name    string
	options s3Options
	keys    CredentialSource
	http    httpClient
	client  atomic.Pointer[s3.Client]
	getter  atomic.Pointer[s3Getter] // of the latest client that was used to read

	hasEndpoint bool // the service need not be AWS
	checksums   bool // whether writes have them
	conditions  conditionForms
}

func (b *s3Bucket) close()             { b.http.close() }
func (b *s3Bucket) reloadCredentials() { b.keys.Reload() }

func (b *s3Bucket) credentials(ctx context.Context) (aws.Credentials, error) {
	keys, err := obtain(ctx, b.keys, errNoAWSCredentials)
	return aws.Credentials{AccessKeyID: keys.ID, SecretAccessKey: keys.Secret, SessionToken: keys.Token}, err
}

// optional returns nil for an empty string, so that the SDK leaves it out of a request.
func optional(s string) *string {
	if s == "" {
		return nil
	}
	return &s
}

func unquote(etag *string) string { return strings.Trim(aws.ToString(etag), `"`) }

func sizeOf(size *int64) int64 {
	if size == nil {
		return -1
	}
	return *size
}

func (b *s3Bucket) head(ctx context.Context, key, versionID string) (origin.Object, string, error) {
	client := b.client.Load()
	in := &s3.HeadObjectInput{Bucket: &b.name, Key: &key, VersionId: optional(versionID)}
	out, err := callS3(ctx, b, (*s3.Client).HeadObject, in)
	if isRefusal(err) {
		err = explainRefusal(ctx, b, key, versionID, err)
		if b.client.Load() != client { // the cause was the region, which the driver has now found
			out, err = callS3(ctx, b, (*s3.Client).HeadObject, in)
		}
	}
	if err != nil {
		return origin.Object{}, "", err
	}
	obj := origin.Object{
		Size: sizeOf(out.ContentLength), Version: unquote(out.ETag), ModTime: aws.ToTime(out.LastModified),
	}
	return withS3Attributes(obj, responseHeader(out.ResultMetadata)), out.Metadata[writeIDKey], nil
}

func (b *s3Bucket) get(ctx context.Context, r origin.Range) (download, error) {
	in := &s3.GetObjectInput{Bucket: &b.name, Key: &r.Key, VersionId: optional(r.VersionID), Range: new(rangeHeader(r))}
	if b.options.requesterPays {
		in.RequestPayer = types.RequestPayerRequester
	}
	if strings.ContainsFunc(r.Version, func(c rune) bool { return c < ' ' || c == 0x7f }) {
		return download{}, origin.ErrChanged // no object has this version, and a header cannot carry it
	}
	if r.Version != "" {
		in.IfMatch = quote(r.Version)
	}
	var d download
	err := b.do(ctx, func(c *s3.Client) (err error) {
		g := b.getter.Load()
		if g == nil || g.client != c {
			g = newS3Getter(ctx, c, b.name)
			b.getter.Store(g)
		}
		d, err = g.get(ctx, in)
		return err
	})
	if r.VersionID != "" {
		err = needs("s3:GetObjectVersion", err)
	}
	return d, err
}

func (b *s3Bucket) list(ctx context.Context, q origin.Query, token string, limit int) ([]origin.Object, string, error) {
	if b.isDirectoryBucket() {
		return b.listDirectory(ctx, q, token, limit)
	}
	return b.listPage(ctx, q, token, limit)
}

func (b *s3Bucket) listPage(
	ctx context.Context, q origin.Query, token string, limit int,
) ([]origin.Object, string, error) {
	// XML cannot represent all keys, so ask for them to be URL-encoded.
	in := &s3.ListObjectsV2Input{
		Bucket:       &b.name,
		Prefix:       &q.Prefix,
		MaxKeys:      new(int32(limit)),
		EncodingType: types.EncodingTypeUrl,
	}
	if q.Shallow {
		in.Delimiter = new("/")
	}
	if token != "" {
		in.ContinuationToken = &token
	} else if q.After != "" {
		in.StartAfter = &q.After
	}
	var out *s3.ListObjectsV2Output
	err := b.do(ctx, func(c *s3.Client) (err error) {
		out, err = listObjects(ctx, c, in)
		return err
	})
	if err != nil {
		return nil, "", err
	}
	next := aws.ToString(out.NextContinuationToken)
	switch {
	case out.IsTruncated == nil && next == "":
		// The SDK parses an empty body or a proxy's HTML page as an empty bucket.
		return nil, "", malformed("the response is not a complete listing")
	case aws.ToBool(out.IsTruncated) && next == "":
		return nil, "", malformed("the listing is truncated but has no continuation token")
	case out.IsTruncated != nil && !*out.IsTruncated:
		next = ""
	}
	objects, err := s3Entries(out)
	return objects, next, err
}

// s3Entries returns the objects and subdirectories of a page. S3 lists them separately.
func s3Entries(out *s3.ListObjectsV2Output) ([]origin.Object, error) {
	objects := make([]origin.Object, 0, len(out.Contents)+len(out.CommonPrefixes))
	for _, e := range out.Contents {
		objects = append(objects, origin.Object{
			Key:     aws.ToString(e.Key),
			Size:    sizeOf(e.Size),
			Version: unquote(e.ETag),
			ModTime: aws.ToTime(e.LastModified),
		})
	}
	for _, e := range out.CommonPrefixes {
		objects = append(objects, origin.Object{Key: aws.ToString(e.Prefix), IsDir: true})
	}
	if out.EncodingType == types.EncodingTypeUrl {
		for i := range objects {
			key, err := url.QueryUnescape(objects[i].Key)
			if err != nil {
				return nil, malformed("the listing has a key that is not URL-encoded")
			}
			objects[i].Key = key
		}
	}
	if len(out.CommonPrefixes) > 0 {
		slices.SortFunc(objects, compareKeys)
	}
	return objects, nil
}

func compareKeys(a, b origin.Object) int { return strings.Compare(a.Key, b.Key) }
