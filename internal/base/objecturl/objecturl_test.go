package objecturl

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParse(t *testing.T) {
	for raw, want := range map[string]string{
		"s3://":                        "s3://",
		"S3://bucket":                  "s3://bucket/",
		"s3://b/t/ts=00%3A00//":        "s3://b/t/ts=00%3A00/",
		"s3://b/100%/a#1/c d+é":        "s3://b/100%/a#1/c d+é/",
		"s3://b/a?endpoint=http://h:1": "s3://b/a/?endpoint=http://h:1",
		"abfss://container/a":          "az://container/a/",
		"abfs://container@host.net/a":  "az://container@host.net/a/",
		"hf://org/model@refs%2Fpr/a":   "hf://org/model@refs%2Fpr/a/",
		"file:///":                     "file:///",
		"file:///a/../b?":              "file:///b?/",
		"file:///a?strict=true":        "file:///a/?strict=true",
	} {
		u, err := Parse(raw)
		require.NoError(t, err, raw)
		require.Equal(t, want, u.String())
		again, err := Parse(want)
		require.NoError(t, err, want)
		require.Equal(t, u, again)
	}
}

func TestMistakesAreNamed(t *testing.T) {
	for raw, want := range map[string]string{
		"secret/x":           "lacks a scheme",
		"/secret":            "file:///absolute/path",
		"s3:/secret/x":       "start with s3:// instead of s3:/",
		"s3:secret/x":        "start with s3:// instead of s3:",
		"gs//secret":         "start with gs:// instead of gs//",
		"file:/secret":       "start with file:/// instead of file:/",
		"file://secret":      "starts with file:///",
		"s3://secret/../c":   `".." element`,
		"s3://secret//c":     "empty",
		"s3:///secret":       "no bucket follows s3://",
		"fiel:///secret":     "write file:/// for a directory",
		"s3://b?secret":      "NAME=VALUE",
		"s3://secret/why?":   "NAME=VALUE",
		"s3://id:secret@b":   "credentials",
		"s3://id:secret/x@b": "credentials",
	} {
		err := CheckName(raw)
		require.ErrorContains(t, err, want, raw)
		require.NotContains(t, err.Error(), "secret")
	}
	require.NoError(t, CheckName("imagenet"))
	require.NoError(t, CheckScheme("file:1"))
	_, err := ParseDir("s3://b?region=x")
	require.ErrorContains(t, err, "parameters")
}

func TestSplit(t *testing.T) {
	for raw, want := range map[string][2]string{
		"s3://b/d/x%20?region=r": {"s3://b/d/?region=r", "x%20"},
		"s3://b":                 {"s3://b/", ""},
		"file:///x":              {"file:///", "x"},
		"file:///":               {"file:///", ""},
	} {
		u, err := Parse(raw)
		require.NoError(t, err)
		dir, name := u.Split()
		require.Equal(t, want, [2]string{dir.String(), name})
	}
}

func TestIntersect(t *testing.T) {
	for name, c := range map[string]struct {
		start, dir, want string
		overlaps         bool
	}{
		"inside":         {start: "s3://b/t/train/cats/", dir: "s3://b/t/", want: "train/cats/", overlaps: true},
		"partial name":   {start: "s3://b/t/tr", dir: "s3://b/t/train/", want: "", overlaps: true},
		"sibling":        {start: "s3://b/t/val/", dir: "s3://b/t/train/", want: "", overlaps: false},
		"longer sibling": {start: "s3://b/t/", dir: "s3://b/t2/", want: "", overlaps: false},
	} {
		t.Run(name, func(t *testing.T) {
			prefix, overlaps := Intersect(c.start, c.dir)
			require.Equal(t, c.want, prefix)
			require.Equal(t, c.overlaps, overlaps)
		})
	}
}
