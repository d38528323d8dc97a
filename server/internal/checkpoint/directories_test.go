package checkpoint_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/revisionfile"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
)

// dialWriter opens a directory of the fixture's bucket for writing.
func dialWriter(w *servertest.WritableFixture, directory string, declared bool) *core.Client {
	cfg := w.ClientConfig
	cfg.Namespace = "s3://writable/" + directory
	cfg.Writable = true
	cfg.DerivedURL = !declared
	c, err := core.Dial(w.Ctx, cfg)
	require.NoError(w.T, err)
	w.T.Cleanup(func() { require.NoError(w.T, c.Close()) })
	return c
}

func putRandom(w *servertest.WritableFixture, c *core.Client, key string, size int) {
	_, err := c.Put(w.Ctx, []byte(key), servertest.RandomValue(size))
	require.NoError(w.T, err)
}

// blockUploads makes c write a name that is a directory in the origin, and waits until its leader
// has noticed.
func blockUploads(w *servertest.WritableFixture, c *core.Client) {
	w.WriteFile(c.Prefix()+"taken/file", 1)
	putRandom(w, c, "taken", 1)
	require.ErrorIs(w.T, c.Flush(w.Ctx, nil, nil), kvd.ErrOriginConflict)
	time.Sleep(time.Second) // virtual
}

func TestConflictHoldsUpOnlyOverlappingDirectories(t *testing.T) {
	const dirtyLimit = 1 << 20
	servertest.WithWritable(t, 1, dirtyLimit, func(t *testing.T, w *servertest.WritableFixture) {
		stuck := dialWriter(w, "a/", true)
		other := dialWriter(w, "b/", true)
		blockUploads(w, stuck)
		putRandom(w, other, "before", 1)
		putRandom(w, dialWriter(w, "a/eval/", true), "filler", dirtyLimit)
		_, err := stuck.Put(w.Ctx, []byte("more"), []byte("x"))
		require.ErrorIs(t, err, kvd.ErrDirtyLimit)

		putRandom(w, other, "after", 1)
		require.NoError(t, other.Flush(w.Ctx, nil, nil))
		require.FileExists(t, filepath.Join(w.Dir, "b/after"))
		require.Equal(t, []string{"b/after", "b/before"}, w.Names("b/"), "neither is dirty")
		require.False(t, w.Stat("b/after").Dirty)
		require.True(t, w.Stat("a/eval/filler").Dirty)

		report, err := w.Admin.Report(w.Ctx)
		require.NoError(t, err)
		uploads := health.Uploads(health.Backlogs(report)...)
		require.Len(t, uploads, 2)
		require.Equal(t, "s3://writable/a/", uploads[0].URL)
		require.Equal(t, "blocked", uploads[0].State)
		require.EqualValues(t, dirtyLimit, uploads[1].Bytes)
		require.Regexp(t, "s3://writable/a/: .*taken", uploads[1].Reason)
	})
}

func TestDerivedURLDeclaresNoDirectory(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		blockUploads(w, dialWriter(w, "step-2/", false))
		next := dialWriter(w, "step-1/", false)
		putRandom(w, next, "obsolete", 1)
		require.ErrorIs(t, next.Flush(w.Ctx, nil, nil), kvd.ErrOriginConflict)
	})
}

func TestRevisionFileDeclaresOnlyItsKey(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		w.WriteFile("data/sample", 1)
		data := w.Dial("s3://writable/data")
		listing, err := data.Listing(w.Ctx, nil)
		require.NoError(t, err)
		blockUploads(w, dialWriter(w, "b/data.rev-job/", true))

		files := revisionfile.Store{Config: w.ClientConfig}
		files.Config.DerivedURL = true
		require.NoError(t, files.Save(w.Ctx, data, listing, "s3://writable/b/data.rev"))
		require.FileExists(t, filepath.Join(w.Dir, "b/data.rev"))
	})
}

func TestLargeNewFileIsOrderedByItsOpening(t *testing.T) {
	const large = 1<<20 + 1
	for _, nodes := range []int{1, 2} { // a single node sends a file of one part with one request
		servertest.WithWritable(t, nodes, 0, func(t *testing.T, w *servertest.WritableFixture) {
			job := dialWriter(w, "job/", true)
			w.WriteFile("job/replaced", 1)
			open := func(key string, size int) *core.Writer {
				file, err := job.Create(w.Ctx, []byte(key))
				require.NoError(t, err)
				_, err = file.Write(servertest.RandomValue(size))
				require.NoError(t, err)
				return file
			}
			files := []*core.Writer{open("small", 1), open("replaced", large), open("new", large)}
			blockUploads(w, job)
			for _, file := range append(files, open("late", large)) {
				require.NoError(t, file.Close())
			}
			time.Sleep(10 * time.Second) // virtual
			require.FileExists(t, filepath.Join(w.Dir, "job/new"))
			require.NoFileExists(t, filepath.Join(w.Dir, "job/small"))
			require.NoFileExists(t, filepath.Join(w.Dir, "job/late"))
			current, err := os.ReadFile(filepath.Join(w.Dir, "job/replaced"))
			require.NoError(t, err)
			require.Len(t, current, 1)
		})
	}
}

func TestBlockedJobLeavesRoomOnTheDrives(t *testing.T) {
	withSmallDrives(t, time.Second, func(t *testing.T, w placedFixture) {
		w.Refusal.Store(nil)
		stuck := dialWriter(w.WritableFixture, "a/", true)
		blockUploads(w.WritableFixture, stuck)
		var err error
		saves := 0
		for ; err == nil; saves++ {
			_, err = stuck.Put(w.Ctx, fmt.Append(nil, "step-", saves), servertest.RandomValue(smallPiece/2))
		}
		require.ErrorIs(t, err, kvd.ErrDirtyLimit)
		require.Greater(t, saves, 1)

		other := dialWriter(w.WritableFixture, "b/", true)
		putRandom(w.WritableFixture, other, "model", smallPiece/2)
		require.NoError(t, other.Flush(w.Ctx, nil, nil))
	})
}
