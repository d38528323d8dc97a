package cloud

import (
	"maps"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

var s3Headers = map[string]string{
	layout.StorageClass: "REDUCED_REDUNDANCY",
	layout.Tagging:      "a%20b=c%2Bd&team=vision",
	layout.Expires:      "Wed, 21 Oct 2099 07:28:00 GMT",
}

func TestAttributesInS3(t *testing.T) {
	s, _ := startWritableS3(t)
	testAttributes(t, s.BucketURL("bucket"), s3Headers)
}

func TestAttributesInGCS(t *testing.T) {
	startGCS(t)
	testAttributes(t, "gs://bucket", map[string]string{layout.StorageClass: "NEARLINE"})
}

// testAttributes checks that a store returns the attributes of a put and of a copy, with some headers that
// not all stores have.
func testAttributes(t *testing.T, url string, headers map[string]string) {
	ctx := t.Context()
	o := openWritable(t, url)
	want := layout.Attributes{
		ContentType: "text/csv",
		Metadata:    map[string]string{"step": "1"},
		Headers: map[string]string{
			layout.CacheControl:       "no-cache",
			layout.ContentDisposition: "inline",
			layout.ContentEncoding:    "gzip",
			layout.ContentLanguage:    "de",
			layout.Encryption:         "aws:kms",
			layout.EncryptionKey:      "arn:aws:kms:key",
		},
	}
	maps.Copy(want.Headers, headers)
	check := func(key string) origin.Object {
		obj, err := o.Stat(ctx, key)
		require.NoError(t, err)
		got, err := layout.DecodeAttributes([]byte(obj.Attributes))
		require.NoError(t, err)
		require.Equal(t, want, got)
		read, data, err := o.ReadFirst(ctx, key, 100, allocate)
		require.NoError(t, err)
		require.Equal(t, content, string(data), "the bytes are not decoded")
		require.True(t, read.Partial || read.Attributes == obj.Attributes)
		return obj
	}
	w := origin.Write{Key: "source", ID: "1", ContentType: want.ContentType, Metadata: want.Metadata, Headers: want.Headers}
	var dropped []string
	w.ClassDropped = func(class string) { dropped = append(dropped, class) }
	_, err := o.Put(ctx, w, []byte(content))
	require.NoError(t, err)
	source := check(w.Key)

	w.Key = "copy"
	upload, err := o.CreateUpload(ctx, w)
	require.NoError(t, err)
	parts, err := o.CopyParts(ctx, upload, source)
	require.NoError(t, err)
	_, err = o.Complete(ctx, w, upload, parts)
	require.NoError(t, err)
	check(w.Key)
	require.Empty(t, dropped)

	w.Key = "odd"
	w.Headers = map[string]string{layout.StorageClass: "TAPE"}
	_, err = o.Put(ctx, w, nil)
	require.NoError(t, err, "an unknown storage class must not block uploads")
	require.Equal(t, []string{"TAPE"}, dropped)
}
