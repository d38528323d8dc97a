package server

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/revisionfile"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// dialWriter opens a directory of the fixture's bucket for writing.
func (w *writableFixture) dialWriter(directory string, declared bool) *core.Client {
	cfg := w.cfg
	cfg.Namespace = "s3://writable/" + directory
	cfg.Writable = true
	cfg.DerivedURL = !declared
	c, err := core.Dial(w.ctx, cfg)
	require.NoError(w.t, err)
	w.t.Cleanup(func() { require.NoError(w.t, c.Close()) })
	return c
}

func (w *writableFixture) putRandom(c *core.Client, key string, size int) {
	_, err := c.Put(w.ctx, []byte(key), randomValue(size))
	require.NoError(w.t, err)
}

// blockUploads makes c write a name that is a directory in the origin, and waits until its leader
// has noticed.
func (w *writableFixture) blockUploads(c *core.Client) {
	w.write(c.Prefix()+"taken/file", 1)
	w.putRandom(c, "taken", 1)
	require.ErrorIs(w.t, c.Flush(w.ctx, nil, nil), kvd.ErrOriginConflict)
	time.Sleep(time.Second) // virtual
}

func TestConflictHoldsUpOnlyOverlappingDirectories(t *testing.T) {
	const dirtyLimit = 1 << 20
	withWritable(t, 1, dirtyLimit, func(t *testing.T, w *writableFixture) {
		stuck := w.dialWriter("a/", true)
		other := w.dialWriter("b/", true)
		w.blockUploads(stuck)
		w.putRandom(other, "before", 1)
		w.putRandom(w.dialWriter("a/eval/", true), "filler", dirtyLimit)
		_, err := stuck.Put(w.ctx, []byte("more"), []byte("x"))
		require.ErrorIs(t, err, kvd.ErrDirtyLimit)

		w.putRandom(other, "after", 1)
		require.NoError(t, other.Flush(w.ctx, nil, nil))
		require.FileExists(t, filepath.Join(w.dir, "b/after"))
		require.Equal(t, []string{"b/after", "b/before"}, w.names("b/"), "neither is dirty")
		require.False(t, w.info("b/after").Dirty)
		require.True(t, w.info("a/eval/filler").Dirty)

		report, err := w.admin.Report(w.ctx)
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
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		w.blockUploads(w.dialWriter("step-2/", false))
		next := w.dialWriter("step-1/", false)
		w.putRandom(next, "obsolete", 1)
		require.ErrorIs(t, next.Flush(w.ctx, nil, nil), kvd.ErrOriginConflict)
	})
}

func TestRevisionFileDeclaresOnlyItsKey(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		w.write("data/sample", 1)
		data := w.dial("s3://writable/data")
		listing, err := data.Listing(w.ctx, nil)
		require.NoError(t, err)
		w.blockUploads(w.dialWriter("b/data.rev-job/", true))

		files := revisionfile.Store{Config: w.cfg}
		files.Config.DerivedURL = true
		require.NoError(t, files.Save(w.ctx, data, listing, "s3://writable/b/data.rev"))
		require.FileExists(t, filepath.Join(w.dir, "b/data.rev"))
	})
}

func TestLargeNewFileIsOrderedByItsOpening(t *testing.T) {
	const large = 1<<20 + 1
	for _, nodes := range []int{1, 2} { // a single node sends a file of one part with one request
		withWritable(t, nodes, 0, func(t *testing.T, w *writableFixture) {
			job := w.dialWriter("job/", true)
			w.write("job/replaced", 1)
			open := func(key string, size int) *core.Writer {
				file, err := job.Create(w.ctx, []byte(key))
				require.NoError(t, err)
				_, err = file.Write(randomValue(size))
				require.NoError(t, err)
				return file
			}
			files := []*core.Writer{open("small", 1), open("replaced", large), open("new", large)}
			w.blockUploads(job)
			for _, file := range append(files, open("late", large)) {
				require.NoError(t, file.Close())
			}
			time.Sleep(10 * time.Second) // virtual
			require.FileExists(t, filepath.Join(w.dir, "job/new"))
			require.NoFileExists(t, filepath.Join(w.dir, "job/small"))
			require.NoFileExists(t, filepath.Join(w.dir, "job/late"))
			current, err := os.ReadFile(filepath.Join(w.dir, "job/replaced"))
			require.NoError(t, err)
			require.Len(t, current, 1)
		})
	}
}

func TestBlockedJobLeavesRoomOnTheDrives(t *testing.T) {
	withSmallDrives(t, time.Second, func(t *testing.T, w placedFixture) {
		w.refusal.Store(nil)
		stuck := w.dialWriter("a/", true)
		w.blockUploads(stuck)
		var err error
		saves := 0
		for ; err == nil; saves++ {
			_, err = stuck.Put(w.ctx, fmt.Append(nil, "step-", saves), randomValue(smallPiece/2))
		}
		require.ErrorIs(t, err, kvd.ErrDirtyLimit)
		require.Greater(t, saves, 1)

		other := w.dialWriter("b/", true)
		w.putRandom(other, "model", smallPiece/2)
		require.NoError(t, other.Flush(w.ctx, nil, nil))
	})
}
