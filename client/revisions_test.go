package client_test

import (
	"bytes"
	"context"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
)

func at(t *testing.T, c *client.Client, name string) *client.Client {
	t.Helper()
	view, err := c.At(t.Context(), name)
	require.NoError(t, err)
	return view
}

func TestListing(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		ctx := t.Context()
		c := f.dataset("a", "b/1", "b/2", "b/3")
		listing, err := c.Listing(ctx, []byte("b/"))
		require.NoError(t, err)
		require.EqualValues(t, 3, listing.Len())
		require.EqualValues(t, 9, listing.Size())
		require.Greater(t, len(listing.Digest()), len(listing.Revision()))
		position, err := listing.Position(ctx, []byte("b/3"))
		require.NoError(t, err)
		require.EqualValues(t, 2, position)
		items, err := listing.Items(ctx, []int64{2, 0})
		require.NoError(t, err)
		require.Equal(t, "b/3", string(items[0].Key))
		require.Equal(t, "b/1", string(items[1].Key))

		var file bytes.Buffer
		require.NoError(t, listing.Save(ctx, &file))
		f.bucket.Put("data/b/4", nil)
		view, err := c.AtFile(ctx, &file)
		require.NoError(t, err)
		require.Equal(t, listing.Revision(), view.Revision())
		require.Equal(t, []string{"b/1", "b/2", "b/3"}, listKeys(t, view, "b/"))
	})
}

func TestHandleFixesTheVersion(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		view := at(t, f.dataset("cached", "uncached"), "")
		items := list(t, view, "", client.KeysOnly())
		valueOf(t, view, "cached")
		f.bucket.Put("data/cached", []byte("new"))
		f.bucket.Put("data/uncached", []byte("new"))

		results := f.dataset().GetMany(t.Context(), items, nil)
		require.NoError(t, results[0].Err)
		require.Equal(t, "cached", string(results[0].Value))
		require.Equal(t, items[0].Version, results[0].Version)
		require.ErrorIs(t, results[1].Err, client.ErrChanged)
	})
}

func TestSkippedNames(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "a"), nil, 0o600))
	require.NoError(t, os.Symlink("nowhere", filepath.Join(dir, "broken")))
	c := dialURL(t, newCluster(t, dir), dir, false)
	var live client.Skipped
	require.Equal(t, []string{"a"}, listKeys(t, c, "", client.CountSkipped(&live)))
	listing, err := c.Listing(t.Context(), nil)
	require.NoError(t, err)
	inRevision, err := listing.Skipped(t.Context())
	require.NoError(t, err)
	for _, skipped := range []client.Skipped{live, inRevision} {
		require.EqualValues(t, 1, skipped.Count)
		require.Contains(t, skipped.Example, "broken")
	}
}

func TestTags(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		ctx := t.Context()
		c := f.dataset("a")
		old := at(t, c, "").Revision()
		f.bucket.Put("data/b", nil)
		tagged, err := c.Tag(ctx, "v1", old)
		require.NoError(t, err)
		require.Equal(t, old, tagged)
		require.Equal(t, []string{"a"}, listKeys(t, at(t, c, "v1"), ""))
		revisions, err := c.Revisions(ctx)
		require.NoError(t, err)
		require.Len(t, revisions, 1)
		require.Equal(t, old, revisions[0].ID)
		require.Equal(t, []string{"v1"}, revisions[0].Tags)

		_, err = c.Tag(ctx, "v1", "")
		require.ErrorIs(t, err, client.ErrConflict)
		require.ErrorIs(t, err, fs.ErrExist)
		require.NoError(t, c.DeleteTag(ctx, "v1"))
		require.ErrorIs(t, errorOf(c.At(ctx, "v1")), client.ErrUnknownRevision)
	})
}

func TestDiff(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dataset("a/kept", "a/removed")
		from := at(t, c, "")
		f.bucket.Delete("data/a/removed")
		f.bucket.Put("data/a/added", nil)
		f.bucket.Put("data/outside", nil)
		to := at(t, c, "")
		f.bucket.Put("data/a/later", nil)

		var changes []client.Change
		for change, err := range c.Diff(t.Context(), from.Revision(), to.Revision(), []byte("a/")) {
			require.NoError(t, err)
			changes = append(changes, change)
		}
		added := list(t, to, "a/added", client.KeysOnly())[0]
		removed := list(t, from, "a/removed", client.KeysOnly())[0]
		require.Equal(t, []client.Change{{Key: added.Key, New: &added}, {Key: removed.Key, Old: &removed}}, changes)
	})
}

func TestWarm(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dataset("a/1", "a/2", "b/1")
		job, err := c.Warm(t.Context(), []byte("a/"), client.WarmOptions{})
		require.NoError(t, err)
		require.EqualValues(t, 6, job.FetchedBytes)
		job, err = c.Warm(t.Context(), nil, client.WarmOptions{MeasureOnly: true})
		require.NoError(t, err)
		require.EqualValues(t, 9, job.TotalBytes)
		require.EqualValues(t, 6, job.CachedBytes)
	})
}

func TestCancelSlowWarmUp(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		f.bucket.Put("data/large", make([]byte, 12<<20))
		c := f.dataset()
		var id string
		opts := client.WarmOptions{BytesPerSecond: 1 << 10, Progress: func(job client.Job) { id = job.ID }}
		require.ErrorIs(t, errorOf(c.Warm(within(t, 5*time.Second), nil, opts)), context.DeadlineExceeded)
		state := func() client.Job {
			jobs, err := c.Jobs(t.Context())
			require.NoError(t, err)
			i := slices.IndexFunc(jobs, func(job client.Job) bool { return job.ID == id })
			require.NotEqual(t, -1, i, "job %q is not among %v", id, jobs)
			return jobs[i]
		}
		require.Zero(t, state().Finished, "the job outlives the call")
		require.NoError(t, c.CancelJob(t.Context(), id))
		require.ErrorIs(t, state().Err, context.Canceled)
	})
}
