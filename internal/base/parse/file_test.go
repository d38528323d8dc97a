package parse

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func writeFile(t *testing.T, content string) string {
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}

func TestReadFileStopsAtTheLimit(t *testing.T) {
	path := writeFile(t, "")
	require.NoError(t, os.Truncate(path, MaxFileSize))
	data, err := ReadFile(path)
	require.NoError(t, err)
	require.Len(t, data, MaxFileSize)

	require.NoError(t, os.Truncate(path, MaxFileSize+1))
	_, err = ReadFile(path)
	require.ErrorContains(t, err, path+" is larger than the limit of 4 MiB")

	_, err = ReadFile("/dev/zero")
	require.ErrorContains(t, err, "limit")
}

func TestReadText(t *testing.T) {
	text, err := ReadText(writeFile(t, "\uFEFFa\r\n\uFEFFb\rc"))
	require.NoError(t, err)
	require.Equal(t, "a\nb\nc", string(text))

	const utf16 = "\xff\xfea\x00"
	_, err = ReadText(writeFile(t, utf16))
	require.ErrorIs(t, err, ErrNotText)
}
