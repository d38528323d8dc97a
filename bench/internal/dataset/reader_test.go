package dataset

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestMain(m *testing.M) {
	harness.ServeIfWorker()
	goleak.VerifyTestMain(m)
}

func TestReadersVerifyEveryByte(t *testing.T) {
	sources := map[string]Source{"files": Files, "concurrent": ConcurrentFiles, "python": PythonFiles, "s3": S3}
	for name, source := range sources {
		t.Run(name, func(t *testing.T) {
			root := t.TempDir()
			samples := []int{3, 1, 4, 0, 2}
			large := File{Key: "large", Size: 3 * harness.MiB}
			require.NoError(t, Write(root, len(samples)))
			require.NoError(t, large.Create(root))
			address := root
			if source == S3 {
				server := s3test.Start(map[string]s3test.Bucket{harness.Bucket: s3test.Dir(root)})
				defer server.Close()
				address = server.URL
			}
			var readers harness.Workers
			defer readers.Stop()
			require.NoError(t, readers.Spawn(t.Context(), 2, (*exec.Cmd).Start))
			require.NoError(t, readers.DoAll(Connect{Source: source, Addresses: []string{address}, Batch: 2}))
			secondHalf := ReadFile{File: large, Offset: large.Size / 2, Length: large.Size / 2}
			require.NoError(t, ReadEpoch(readers, samples))
			require.NoError(t, readers.DoAll(secondHalf))

			flipLastBit(t, filepath.Join(root, Key(samples[len(samples)-1])))
			require.ErrorContains(t, ReadEpoch(readers, samples), "wrong contents")
			flipLastBit(t, filepath.Join(root, large.Key))
			require.ErrorContains(t, readers.DoAll(secondHalf), "wrong contents")
			require.NoError(t, os.Truncate(filepath.Join(root, large.Key), large.Size-1))
			require.ErrorContains(t, readers.DoAll(secondHalf), "bytes, want")
		})
	}
}

func flipLastBit(t *testing.T, path string) {
	data, err := os.ReadFile(path)
	require.NoError(t, err)
	data[len(data)-1] ^= 1
	require.NoError(t, os.WriteFile(path, data, 0o600))
}
