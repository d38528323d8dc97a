package cloud

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/stretchr/testify/require"
)

// recorder keeps the latest request, and answers with an empty body.
type recorder struct{ request *http.Request }

func (r *recorder) Do(req *http.Request) (*http.Response, error) {
	r.request = req
	return &http.Response{StatusCode: http.StatusOK, Header: http.Header{}, Body: http.NoBody}, nil
}

var testCredentials = aws.Credentials{AccessKeyID: "id", SecretAccessKey: secret, SessionToken: "token"}

func newRecordedClient(o s3.Options) (*s3.Client, *recorder) {
	sent := &recorder{}
	o.Region = "eu-west-1"
	o.HTTPClient = sent
	o.Credentials = aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
		return testCredentials, nil
	})
	return s3.New(o), sent
}

func TestGetterAgreesWithTheSDK(t *testing.T) {
	fips := s3.EndpointResolverOptions{
		UseFIPSEndpoint: aws.FIPSEndpointStateEnabled, UseDualStackEndpoint: aws.DualStackEndpointStateEnabled,
	}
	for _, o := range []s3.Options{
		{}, {EndpointOptions: fips}, {BaseEndpoint: new("https://store.example:443")},
		{BaseEndpoint: new("http://store.example:9000/base/"), UsePathStyle: true},
	} {
		client, sent := newRecordedClient(o)
		for _, bucket := range []string{"bucket", "dotted.bucket"} {
			g := newS3Getter(t.Context(), client, bucket)
			require.NotNil(t, g.endpoint)
			for _, key := range awkwardKeys {
				in := &s3.GetObjectInput{Bucket: &bucket, Key: &key, Range: new("bytes=1-2"), IfMatch: new(`"7"`)}
				in.VersionId = new("a+b/c=")
				in.RequestPayer = "requester"
				_, err := g.getWithClient(t.Context(), in)
				require.NoError(t, err)
				want := sent.request
				_, err = g.get(t.Context(), in)
				require.NoError(t, err)
				got := sent.request
				require.Equal(t, strings.Replace(want.URL.String(), "&x-id=GetObject", "", 1), got.URL.String())
				require.Equal(t, want.Host, got.Host)
				for _, name := range []string{"Range", "If-Match", payerHeader, "Accept-Encoding", "X-Amz-Security-Token"} {
					require.Equal(t, want.Header.Get(name), got.Header.Get(name), name)
				}

				signed, err := time.Parse("20060102T150405Z", got.Header.Get("X-Amz-Date"))
				require.NoError(t, err)
				again := got.Clone(t.Context())
				again.Header.Del("Authorization")
				signer := v4.NewSigner(func(o *v4.SignerOptions) { o.DisableURIPathEscaping = true })
				require.NoError(t, signer.SignHTTP(t.Context(), testCredentials, again, emptyHash, "s3", "eu-west-1", signed))
				require.Equal(t, again.Header.Get("Authorization"), got.Header.Get("Authorization"))
			}
		}
	}
}

func TestDirectoryBucketsUseTheClient(t *testing.T) {
	client, _ := newRecordedClient(s3.Options{})
	require.Nil(t, newS3Getter(t.Context(), client, "bucket--euw1-az1--x-s3").endpoint)
}

func BenchmarkGetRequest(b *testing.B) {
	client, _ := newRecordedClient(s3.Options{})
	g := newS3Getter(b.Context(), client, "bucket")
	in := &s3.GetObjectInput{Bucket: new("bucket"), Key: new("train/0001.jpg"), Range: new("bytes=0-112639")}
	for name, get := range map[string]func(context.Context, *s3.GetObjectInput) (download, error){
		"getter": g.get, "client": g.getWithClient,
	} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				_, err := get(b.Context(), in)
				require.NoError(b, err)
			}
		})
	}
}
