package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/s3test"
)

func TestReadersVerifyEveryByte(t *testing.T) {
	for _, name := range []string{"files", "python files", "s3"} {
		t.Run(name, func(t *testing.T) {
			root := t.TempDir()
			d := (&dataset{Name: "samples", Files: 5, MinSize: 100, MaxSize: 200}).init()
			large := largeFile{Key: "large", Size: 3 * mib}
			require.NoError(t, d.write(root))
			require.NoError(t, large.write(root))
			pool := readerPool{readerConfig: d.readers(name, "", root)}
			if name == "s3" {
				server := s3test.Start(map[string]s3test.Bucket{originBucket: s3test.Dir(root)})
				defer server.Close()
				pool.Addresses[0] = server.URL + "/" + originBucket + "/"
			}
			defer pool.stop()
			require.NoError(t, pool.start(t.Context(), 2))
			samples := []int{3, 1, 4, 0, 2}
			secondHalf := readFile{File: large, Offset: large.Size / 2, Length: large.Size / 2}
			_, err := pool.read(samples)
			require.NoError(t, err)
			require.NoError(t, pool.doAll(secondHalf))

			flipLastBit(t, filepath.Join(root, d.key(2)))
			_, err = pool.read(samples)
			require.ErrorContains(t, err, "wrong contents")
			flipLastBit(t, filepath.Join(root, large.Key))
			require.ErrorContains(t, pool.doAll(secondHalf), "wrong contents")
			require.NoError(t, os.Truncate(filepath.Join(root, large.Key), large.Size-1))
			require.ErrorContains(t, pool.doAll(secondHalf), "bytes, want")
		})
	}
}

func flipLastBit(t *testing.T, path string) {
	data, err := os.ReadFile(path)
	require.NoError(t, err)
	data[len(data)-1] ^= 1
	require.NoError(t, os.WriteFile(path, data, 0o600))
}
