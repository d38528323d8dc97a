package main

import (
	"archive/tar"
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// checkpointArchive returns a checkpoint whose files all contain version, in a random order. The last member is a
// hard link to a shard.
func checkpointArchive(t *testing.T, rng *rand.Rand, names []string, version string) string {
	var archive bytes.Buffer
	w := tar.NewWriter(&archive)
	for _, i := range rng.Perm(len(names)) {
		require.NoError(t, w.WriteHeader(&tar.Header{Name: names[i], Size: int64(len(version))}))
		_, err := w.Write([]byte(version))
		require.NoError(t, err)
	}
	require.NoError(t, w.WriteHeader(&tar.Header{Typeflag: tar.TypeLink, Name: "step/tied", Linkname: "step/0"}))
	require.NoError(t, w.Close())
	return archive.String()
}

func TestLoadArchiveKeepsMarkerAboveItsData(t *testing.T) {
	temporary := t.TempDir()
	t.Setenv("TMPDIR", temporary)
	names := []string{"step/.metadata", "step/0", "step/1", "step/2", "step/optimizer/0", "step/optimizer/1"}
	withShell(t, func(t *testing.T, sh shell) {
		for seed := range uint64(5) {
			rng := rand.New(rand.NewPCG(seed, 0))
			dir := fmt.Sprintf("run-%d/", seed)
			load := "load - --prefix s3://b/" + dir
			marker := func() string { return string(sh.bucket.Contents(dir + "step/.metadata")) }
			sh.bucket.Watch(func(changed string) {
				for _, name := range append(names, "step/tied") {
					if version := marker(); version != "" {
						assert.Equal(t, version, string(sh.bucket.Contents(dir+name)), "%s after %s", name, changed)
					}
				}
			})

			previous := ""
			for _, version := range []string{"first", "other", "longer"} {
				archive := checkpointArchive(t, rng, names, version)
				truncated := sh.pipe(strings.TrimRight(archive, "\x00"), load)
				require.ErrorIs(t, truncated.err, errTruncated)
				require.Contains(t, truncated.stderr, `"step/.metadata": skipped`)
				sh.try("flush s3://b/" + dir) // so that the bucket has whatever the failed load has written
				require.Equal(t, previous, marker())

				require.NoError(t, sh.pipe(archive, load).err)
				require.Equal(t, version, marker())
				again := sh.pipe(archive, load)
				require.NoError(t, again.err)
				require.Contains(t, again.stdout, "6 unchanged, 0 skipped, 0 failed")
				previous = version
			}
		}
	})
	left, err := os.ReadDir(temporary)
	require.NoError(t, err)
	require.Empty(t, left)
}

func TestLoadArchiveKeepsEqualMarkerNewest(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		rng := rand.New(rand.NewPCG(1, 0))
		names := []string{"step/_SUCCESS", "step/0", "step/1"}
		for _, count := range []int{2, 3} {
			archive := checkpointArchive(t, rng, names[:count], "same")
			require.NoError(t, sh.pipe(archive, "load - --prefix s3://b/run/").err)
		}
		sh.bucket.Watch(func(changed string) {
			assert.Nil(t, sh.bucket.Contents("run/step/_SUCCESS"), "the marker has outlasted %s", changed)
		})
		require.Contains(t, sh.run("del --prefix s3://b/run/step/"), "deleted 4 keys")
	})
}

func TestLoadArchiveChangesNothingBelowMarkerUntilItsEnd(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		const load = "load - --prefix s3://b/run/"
		rng := rand.New(rand.NewPCG(1, 0))
		names := []string{"step/_SUCCESS", "step/0", "step/sub/1", "step/2"}
		require.NoError(t, sh.pipe(checkpointArchive(t, rng, names[:3], "old"), load).err)
		before := sh.run("ls s3://b/run/")

		correction := checkpointArchive(t, rng, names[1:], "new")
		require.ErrorIs(t, sh.pipe(strings.TrimRight(correction, "\x00"), load).err, errTruncated)
		require.Equal(t, before, sh.run("ls s3://b/run/"))

		// This archive has no marker, so the old one stays, and none of its files may be missing at any time.
		sh.bucket.Watch(func(changed string) { assert.NotNil(t, sh.bucket.Contents(changed), changed) })
		require.NoError(t, sh.pipe(correction, load).err)
		require.Equal(t, "new", string(sh.bucket.Contents("run/step/2")))
	})
}
