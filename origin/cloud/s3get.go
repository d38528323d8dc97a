package cloud

import (
	"context"
	"encoding/xml"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go"
	smithyauth "github.com/aws/smithy-go/auth"
	"github.com/aws/smithy-go/encoding/httpbinding"
	smithytime "github.com/aws/smithy-go/time"
	smithyhttp "github.com/aws/smithy-go/transport/http"

	"github.com/kvd-io/kvd/origin"
)

// emptyHash is the SHA-256 hash of an empty body.
const emptyHash = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"

// An s3Getter sends the GetObject requests of one client for one bucket. The client itself assembles its
// middleware and evaluates its endpoint rules for every request, which takes more CPU time than
// receiving a sample. The endpoint, the credentials and the signature still come from the SDK.
type s3Getter struct {
	client      *s3.Client
	http        s3.HTTPClient
	credentials aws.CredentialsProvider // nil if requests are anonymous

	// endpoint is nil if only the client can make the requests, as for a directory bucket.
	endpoint        *url.URL
	signer          *v4.Signer
	service, region string
}

func newS3Getter(ctx context.Context, client *s3.Client, bucket string) *s3Getter {
	o := client.Options()
	g := &s3Getter{client: client, http: o.HTTPClient, credentials: o.Credentials}
	endpoint, err := o.EndpointResolverV2.ResolveEndpoint(ctx, s3.EndpointParameters{
		Bucket:         &bucket,
		Region:         &o.Region,
		Endpoint:       o.BaseEndpoint,
		ForcePathStyle: &o.UsePathStyle,
		UseFIPS:        new(o.EndpointOptions.UseFIPSEndpoint == aws.FIPSEndpointStateEnabled),
		UseDualStack:   new(o.EndpointOptions.UseDualStackEndpoint == aws.DualStackEndpointStateEnabled),
	})
	if err != nil || len(endpoint.Headers) > 0 {
		return g
	}
	schemes, _ := smithyauth.GetAuthOptions(&endpoint.Properties)
	if len(schemes) == 0 || schemes[0].SchemeID != "sigv4" {
		return g
	}
	g.endpoint = &endpoint.URI
	g.service, _ = smithyhttp.GetSigV4SigningName(&schemes[0].SignerProperties)
	g.region, _ = smithyhttp.GetSigV4SigningRegion(&schemes[0].SignerProperties)
	g.signer = v4.NewSigner(func(o *v4.SignerOptions) { o.DisableURIPathEscaping = true })
	return g
}

// get is like s3.Client.GetObject, and returns the same errors. It supports only the fields that
// s3Bucket.get sets.
func (g *s3Getter) get(ctx context.Context, in *s3.GetObjectInput) (download, error) {
	if g.endpoint == nil {
		return g.getWithClient(ctx, in)
	}
	req, err := g.newRequest(ctx, in)
	if err != nil {
		return download{}, err
	}
	resp, err := g.http.Do(req)
	if err != nil {
		return download{}, err
	}
	if resp.StatusCode >= http.StatusMultipleChoices {
		defer discard(resp.Body)
		return download{}, responseError(resp)
	}
	modified, _ := smithytime.ParseHTTPDate(resp.Header.Get("Last-Modified")) // it is optional
	obj := origin.Object{Size: resp.ContentLength, Version: unquote(new(resp.Header.Get("Etag"))), ModTime: modified}
	return download{
		object:       withS3Attributes(obj, resp.Header),
		contentRange: resp.Header.Get("Content-Range"), body: resp.Body,
	}, nil
}

func (g *s3Getter) newRequest(ctx context.Context, in *s3.GetObjectInput) (*http.Request, error) {
	u := *g.endpoint
	u.Path = strings.TrimSuffix(u.Path, "/") + "/" + *in.Key
	u.RawPath = httpbinding.EscapePath(u.Path, false)
	header := http.Header{"Range": {*in.Range}, "Accept-Encoding": {"identity"}, "User-Agent": {"kvd"}}
	if in.IfMatch != nil {
		header.Set("If-Match", *in.IfMatch)
	}
	if in.RequestPayer != "" {
		header.Set(payerHeader, string(in.RequestPayer))
	}
	if in.VersionId != nil {
		u.RawQuery = "versionId=" + httpbinding.EscapePath(*in.VersionId, true)
	}
	req := (&http.Request{Method: http.MethodGet, URL: &u, Header: header}).WithContext(ctx)
	if g.credentials == nil {
		return req, nil
	}
	credentials, err := g.credentials.Retrieve(ctx)
	if err != nil {
		return nil, err
	}
	header.Set("X-Amz-Content-Sha256", emptyHash)
	return req, g.signer.SignHTTP(ctx, credentials, req, emptyHash, g.service, g.region, time.Now())
}

func responseError(resp *http.Response) error {
	var document struct {
		Code, Message string
		RequestID     string `xml:"RequestId"`
	}
	body, _ := io.ReadAll(resp.Body) // the status is enough
	_ = xml.Unmarshal(body, &document)
	return &awshttp.ResponseError{RequestID: document.RequestID, ResponseError: &smithyhttp.ResponseError{
		Response: &smithyhttp.Response{Response: resp},
		Err:      &smithy.GenericAPIError{Code: document.Code, Message: document.Message},
	}}
}

func (g *s3Getter) getWithClient(ctx context.Context, in *s3.GetObjectInput) (download, error) {
	out, err := g.client.GetObject(ctx, in)
	if err != nil {
		return download{}, err
	}
	obj := origin.Object{
		Size: sizeOf(out.ContentLength), Version: unquote(out.ETag), ModTime: aws.ToTime(out.LastModified),
	}
	return download{
		object:       withS3Attributes(obj, responseHeader(out.ResultMetadata)),
		contentRange: aws.ToString(out.ContentRange), body: out.Body,
	}, nil
}
