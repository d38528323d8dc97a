package cloud

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/stretchr/testify/require"
)

const usualEntry = `<Key>a/b%20c</Key><LastModified>2024-01-02T03:04:05.678Z</LastModified><ETag>&quot;0f&quot;</ETag>` +
	`<Size>12</Size><Owner><ID>1</ID></Owner><StorageClass>STANDARD</StorageClass>`

// pageAround returns a listing of three objects, of which the second has the given content.
func pageAround(entry string) string {
	return `<?xml version="1.0"?><ListBucketResult><Name>b</Name><Contents>` + usualEntry +
		"</Contents>\n<Contents>" + entry +
		"</Contents><Contents>" + usualEntry + "</Contents><IsTruncated>false</IsTruncated></ListBucketResult>"
}

// fixedResponse is an HTTP client that answers every request with one body.
type fixedResponse string

func (body fixedResponse) Do(*http.Request) (*http.Response, error) {
	return &http.Response{
		StatusCode: http.StatusOK, Header: http.Header{}, Body: io.NopCloser(strings.NewReader(string(body))),
	}, nil
}

func TestUsualEntriesBypassTheSDK(t *testing.T) {
	objects, rest := cutContents(pageAround(usualEntry))
	require.Len(t, objects, 3)
	require.NotContains(t, rest, "Contents")
}

// FuzzListObjects checks that listObjects agrees with the SDK on every listing that the SDK accepts.
func FuzzListObjects(f *testing.F) {
	for _, entry := range []string{
		usualEntry,
		"\n <Size>0</Size>\n <Key> a </Key>\n <ETag>&#34;1&#34;</ETag>\n",
		"<Key>a&amp;b&#13;</Key>",
		"<Key>ü\r\n</Key>",
		"<Key><![CDATA[</Key></Contents>]]></Key>",
		"<Key>a</Key><!-- <Key>b</Key> -->",
		`<Key xmlns="x">a</Key><StorageClass/>`,
		"<Key>a</Key><Size></Size><ETag></ETag>",
		"<Key>a</Key><LastModified>2024-01-02T03:04:05</LastModified>",
		"<Key>a</Key><LastModified>2024-01-02T03:04:05+02:00</LastModified>",
		"<Key>a</Key><size>5</size>",
		"<Key>a</Key><Owner><Owner></Owner><Key>b</Key></Owner>",
	} {
		f.Add(entry)
	}
	f.Fuzz(func(t *testing.T, entry string) {
		c := s3.New(s3.Options{Region: "r", HTTPClient: fixedResponse(pageAround(entry)), Retryer: aws.NopRetryer{}})
		in := &s3.ListObjectsV2Input{Bucket: new("bucket")}
		want, err := c.ListObjectsV2(t.Context(), in)
		if err != nil {
			return
		}
		got, err := listObjects(t.Context(), c, in)
		require.NoError(t, err)
		require.Equal(t, want.IsTruncated, got.IsTruncated)
		require.Len(t, got.Contents, len(want.Contents))
		for i, w := range want.Contents {
			g := got.Contents[i]
			require.Equal(t, []any{w.Key, w.Size, w.ETag}, []any{g.Key, g.Size, g.ETag})
			require.True(t, aws.ToTime(w.LastModified).Equal(aws.ToTime(g.LastModified)))
		}
	})
}
