package layout

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCheckNewName(t *testing.T) {
	element := strings.Repeat("e", 255)
	for _, name := range []string{element + "/" + element, "a/.well-known/acme-challenge/x", "...", " a", `a\b`} {
		require.NoError(t, CheckNewName(name, 511), name)
	}
	for _, name := range []string{element + "e", "a/" + strings.Repeat("é", 128), element + "/" + element + "/a"} {
		require.ErrorIs(t, CheckNewName(name, 511), ErrNameTooLong, name)
	}
	invalid := []string{
		"", "/a", "a//b", "a/../b", `a\..\b`, "a/ ../b", ". ", "a\nb", "\xff",
		".well-known/acme-challenge/x", "a/" + UploadDir, MarkDir + "/a",
	}
	for _, name := range invalid {
		err := CheckNewName(name, 511)
		require.Error(t, err, name)
		require.NotErrorIs(t, err, ErrNameTooLong, name)
	}
}

func TestCheckWritten(t *testing.T) {
	largest := strings.Repeat("v", maxWrittenMetadataSize-len("Step"))
	require.NoError(t, Attributes{ContentType: "text/plain", Metadata: map[string]string{"Step": largest}}.CheckWritten())
	require.Error(t, Attributes{ContentType: "tëxt"}.CheckWritten())
	for _, metadata := range []map[string]string{
		{"Step": largest + "v"}, {"a b": ""}, {"a": "é"}, {"Kvd-Write": "x"}, {"a": "1", "A": "2"},
	} {
		require.Error(t, Attributes{Metadata: metadata}.CheckWritten(), metadata)
	}
}

func TestCheckWrittenHeaders(t *testing.T) {
	valid := map[string]string{Encryption: "aws:kms", EncryptionKey: "k", Redirect: "/a", Tagging: "a=b%20c&d="}
	require.NoError(t, Attributes{Headers: valid}.CheckWritten())
	for _, headers := range []map[string]string{
		{Encryption: "rot13"}, {EncryptionKey: "k"}, {Redirect: "a"},
		{Tagging: "a=%"}, {Tagging: "a=1&a=2"}, {Tagging: "aws:a=1"}, {Tagging: "a=*"},
		{Tagging: "a&b&c&d&e&f&g&h&i&j&k"}, {Tagging: "a=" + strings.Repeat("v", 257)},
	} {
		require.Error(t, Attributes{Headers: headers}.CheckWritten(), headers)
	}
}
