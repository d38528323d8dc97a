package cloud

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"strconv"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/aws/smithy-go"
	"github.com/aws/smithy-go/middleware"
	gcaws "gocloud.dev/aws"
	"gocloud.dev/blob/s3blob"
)

func (b *bucket) openS3(ctx context.Context, name string, query url.Values) error {
	endpoint := query.Get("endpoint")
	query.Del("endpoint")
	if u, err := url.Parse(endpoint); err != nil || endpoint != "" && u.Scheme != "http" && u.Scheme != "https" {
		return errors.New("the endpoint must be an http:// or https:// URL")
	} else if u.User != nil {
		return errCredentials
	}
	pathStyle, err := takeBool(query, "use_path_style", true)
	if err != nil {
		return err
	}
	cfg, err := gcaws.V2ConfigFromURLParams(ctx, query)
	if err != nil {
		return err
	}
	base, ok := cfg.HTTPClient.(*awshttp.BuildableClient) // this client trusts the CAs in AWS_CA_BUNDLE
	if !ok {
		base = awshttp.NewBuildableClient()
	}
	client := s3.NewFromConfig(cfg, func(o *s3.Options) {
		if endpoint != "" {
			o.BaseEndpoint = &endpoint
		}
		// Self-hosted stores rarely have a DNS name for each bucket.
		o.UsePathStyle = pathStyle && o.BaseEndpoint != nil
		o.Region = cmp.Or(o.Region, "us-east-1")
		o.HTTPClient = b.httpClient(base.GetTransport())
		o.Retryer = aws.NopRetryer{} // origin.Origin does the retrying
		o.APIOptions = append(o.APIOptions, rejectInvalidListings)
		o.ResponseChecksumValidation = aws.ResponseChecksumValidationWhenRequired
		if o.Credentials != nil && !aws.IsCredentialsProvider(o.Credentials, aws.AnonymousCredentials{}) {
			o.Credentials = s3Credentials{o.Credentials}
		}
	})
	b.provider = s3Provider{}
	b.blob, err = s3blob.OpenBucket(ctx, client, name, nil)
	return err
}

// rejectInvalidListings fails a listing whose response is not an S3 listing. The SDK parses an empty
// body or a proxy's HTML page as an empty bucket, and a refresh would then remove every object.
func rejectInvalidListings(stack *middleware.Stack) error {
	check := func(
		ctx context.Context, in middleware.InitializeInput, next middleware.InitializeHandler,
	) (middleware.InitializeOutput, middleware.Metadata, error) {
		out, metadata, err := next.HandleInitialize(ctx, in)
		page, ok := out.Result.(*s3.ListObjectsV2Output)
		if err == nil && ok && page.Name == nil && page.IsTruncated == nil && len(page.Contents) == 0 {
			err = errors.New("the response is not a listing")
		}
		return out, metadata, err
	}
	return stack.Initialize.Add(middleware.InitializeMiddlewareFunc("rejectInvalidListings", check), middleware.After)
}

// takeBool removes a Boolean parameter from the URL query and returns its value.
func takeBool(query url.Values, name string, fallback bool) (bool, error) {
	if !query.Has(name) {
		return fallback, nil
	}
	v, err := strconv.ParseBool(query.Get(name))
	if err != nil {
		return false, fmt.Errorf("the parameter %s must be true or false", name)
	}
	query.Del(name)
	return v, nil
}

// s3Credentials wraps a credentials provider so that a failure to obtain credentials is not
// reported as an S3 failure.
type s3Credentials struct{ chain aws.CredentialsProvider }

func (c s3Credentials) Retrieve(ctx context.Context) (aws.Credentials, error) {
	creds, err := c.chain.Retrieve(ctx)
	if err != nil {
		return creds, errNoCredentials
	}
	return creds, nil
}

// s3Provider uses ETags as versions, without the quotes, which some stores omit in listings.
type s3Provider struct{}

func unquote(etag *string) string { return strings.Trim(aws.ToString(etag), `"`) }

func (s3Provider) version(response asFunc) string {
	if entry := new(types.Object); response(entry) {
		return unquote(entry.ETag)
	}
	var head s3.HeadObjectOutput
	response(&head)
	return unquote(head.ETag)
}

func (s3Provider) startAfter(request asFunc, key string) {
	var in *s3.ListObjectsV2Input
	if request(&in) && in.ContinuationToken == nil {
		in.StartAfter = &key
	}
}

func (s3Provider) requireVersion(request asFunc, version string) error {
	var in *s3.GetObjectInput
	if request(&in) && version != "" {
		in.IfMatch = aws.String(`"` + version + `"`)
	}
	return nil
}

func (s3Provider) served(reader asFunc) (version string, offset int64) {
	var out s3.GetObjectOutput
	reader(&out)
	// A response without a range starts at offset zero.
	_, _ = fmt.Sscanf(aws.ToString(out.ContentRange), "bytes %d-", &offset)
	return unquote(out.ETag), offset
}

func (s3Provider) status(err error) (status int, code string) {
	if e, ok := errors.AsType[*awshttp.ResponseError](err); ok {
		status = e.HTTPStatusCode()
	}
	if e, ok := errors.AsType[smithy.APIError](err); ok {
		code = e.ErrorCode()
	}
	return status, code
}
