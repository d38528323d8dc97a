package origin

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParseURL(t *testing.T) {
	for raw, want := range map[string]string{
		"s3://":                       "s3://",
		"s3://bucket":                 "s3://bucket/",
		"s3://bucket/a%20b//":         "s3://bucket/a b/",
		"abfss://container/a":         "az://container/a/",
		"abfs://container@host.net/a": "az://container@host.net/a/",
		"hf://org/model@refs%2Fpr/a":  "hf://org/model@refs%2Fpr/a/",
		"file:///":                    "file:///",
		"file:///a/../b?":             "file:///b?/",
	} {
		got, err := ParseURL(raw)
		require.NoError(t, err, raw)
		require.Equal(t, want, got)
	}
	for _, raw := range []string{
		"file://a", "file:///a?strict=true", "s3://b/../c", "s3://b//c", "s3://b?secret", "s3://id:secret@b", "bucket",
	} {
		_, err := ParseURL(raw)
		require.Error(t, err, raw)
		require.NotContains(t, err.Error(), "secret")
	}
}

func TestIntersect(t *testing.T) {
	stores := []Store{{Name: "all", URL: "s3://"}, {Name: "minio", URL: "s3://b/", Service: "http://minio"}}
	for _, c := range []struct {
		a, prefix, b, want string
		overlaps           bool
	}{
		{"all/b/t/train", "cats/", "all/b/t", "train/cats/", true},
		{"all/b/t", "train/cats/", "all/b/t/train", "cats/", true},
		{"all/b/t", "tr", "all/b/t/train", "", true},
		{"all/b/t", "val/", "all/b/t/train", "", false},
		{"all/b/t", "", "all/b/t2", "", false},
		{"all/b", "", "minio", "", false},
	} {
		prefix, overlaps := Intersect(stores, c.a, c.prefix, c.b)
		require.Equal(t, c.want, prefix, c)
		require.Equal(t, c.overlaps, overlaps, c)
	}
}

func TestNameOf(t *testing.T) {
	stores := []Store{
		{Name: "all", URL: "s3://"},
		{Name: "runs", URL: "s3://b/runs/"},
		{Name: "minio", URL: "s3://c/", Service: "http://minio"},
	}
	for url, want := range map[string]string{"s3://b/runs/": "runs", "s3://b/runs/1/": "runs/1", "s3://b/r/": "all/b/r"} {
		name, err := NameOf(stores, url)
		require.NoError(t, err)
		require.Equal(t, want, name)
		require.Equal(t, url, URL(stores, name))
	}
	_, err := NameOf(stores, "s3://c/x/")
	require.ErrorContains(t, err, "different services")
	_, err = NameOf(stores, "gs://b/")
	require.ErrorContains(t, err, "--store")
	_, err = NameOf(stores, "s3a://b/")
	require.EqualError(t, err, "s3a:// is not supported; use one of az://, file://, gs://, hf://, s3://")

	require.True(t, Overlap(stores, "all/b", "runs/1"))
	require.False(t, Overlap(stores, "all/b/runs2", "runs"))
	require.False(t, Overlap(stores, "all/c", "minio"))
}
