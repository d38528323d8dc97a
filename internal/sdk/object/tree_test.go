package object_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// In these tests, a checkpoint has these shards, which all have the same contents, and then an empty marker.
var shardNames = []string{"a", "m", "optimizer/0", "optimizer/1", "z"}

// A treeFixture has a bucket whose requests take a random time. It notes if a marker there lacks its checkpoint.
type treeFixture struct {
	*testing.T
	rng    *rand.Rand
	bucket *s3test.Memory
	config core.Config
	direct *core.DirectConfig
	client *core.Client

	mu         sync.Mutex
	markers    map[string]bool // the keys to check
	changes    []string
	violations []string
}

func withTrees(t *testing.T, f func(*treeFixture)) {
	for _, name := range []string{"cluster", "direct"} {
		t.Run(name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				w := newTreeFixture(t, name == "direct")
				defer func() { _ = w.client.Close() }()
				f(w)
				require.Empty(t, w.violations)
			})
		})
	}
}

func newTreeFixture(t *testing.T, direct bool) *treeFixture {
	w := &treeFixture{T: t, bucket: &s3test.Memory{}, markers: map[string]bool{}}
	w.rng = rand.New(rand.NewPCG(testutil.Seed(t), 0))
	delays := rand.New(rand.NewPCG(testutil.Seed(t), 1))
	store := w.bucket.Store("lab", func(_ context.Context, _ s3test.Request, serve func() error) error {
		w.mu.Lock()
		delay := time.Duration(1+delays.IntN(30)) * time.Millisecond
		w.mu.Unlock()
		time.Sleep(delay)
		return serve()
	})
	w.bucket.Watch(w.check)
	noCache := func(context.Context) (*core.Client, error) { return nil, object.ErrNoCache }
	w.direct = &core.DirectConfig{Store: store, Changed: func(string) {}, DialCache: noCache}
	if direct {
		w.config.Direct = w.direct
	} else {
		w.config = servertest.StartWritableWithConfig(t, 1, 0, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, store)
		}).ClientConfig
	}
	w.config.Namespace = servertest.BucketURL
	w.config.Writable = true
	w.client = w.dial()
	return w
}

func (w *treeFixture) dial() *core.Client {
	c, err := core.Dial(w.Context(), w.config)
	require.NoError(w, err)
	return c
}

func (w *treeFixture) check(changed string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !strings.Contains(changed, ".kvd-") {
		w.changes = append(w.changes, changed)
	}
	for marker := range w.markers {
		if _, ok := w.bucket.Get(marker); !ok {
			continue
		}
		first := string(w.bucket.Contents(path.Dir(marker) + "/" + shardNames[0]))
		for _, name := range shardNames {
			if shard := string(w.bucket.Contents(path.Dir(marker) + "/" + name)); shard == "" || shard != first {
				w.violations = append(w.violations, fmt.Sprintf("%s lacks %s after a change of %s", marker, name, changed))
			}
		}
	}
}

func (w *treeFixture) watch(marker string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.markers[marker] = true
}

// takeChanges returns the keys that have changed since the previous call.
func (w *treeFixture) takeChanges() []string {
	require.NoError(w, w.client.Flush(w.Context(), nil, nil))
	w.mu.Lock()
	defer w.mu.Unlock()
	changes := w.changes
	w.changes = nil
	return changes
}

// save writes a checkpoint through kvd. A later file keeps its marker from being the newest.
func (w *treeFixture) save(dir, marker, contents string) {
	var shards []kvd.Entry
	for _, name := range shardNames {
		shards = append(shards, kvd.Entry{Key: []byte(dir + name), Value: []byte(contents)})
	}
	for _, result := range w.client.PutMany(w.Context(), shards) {
		require.NoError(w, result.Err)
	}
	for _, name := range []string{marker, "notes"} {
		_, err := w.client.Put(w.Context(), []byte(dir+name), nil)
		require.NoError(w, err)
	}
}

// saveLocally writes a checkpoint to a new directory. Only the name or the time can tell which file is the marker.
func (w *treeFixture) saveLocally(marker, contents string) string {
	dir := w.TempDir()
	require.NoError(w, os.Mkdir(filepath.Join(dir, "optimizer"), 0o700))
	write := func(name, contents string, age time.Duration) {
		require.NoError(w, os.WriteFile(filepath.Join(dir, name), []byte(contents), 0o600))
		require.NoError(w, os.Chtimes(filepath.Join(dir, name), time.Time{}, time.Now().Add(-age)))
	}
	for _, name := range shardNames {
		write(name, contents, time.Duration(1+w.rng.IntN(9))*time.Second)
	}
	if object.HasMarkerName(marker) {
		write(marker, "", time.Hour)
	} else {
		write(marker, "", 0)
	}
	return dir
}

// interrupt makes a call with new clients, and cancels it at random until it succeeds.
func (w *treeFixture) interrupt(call func(context.Context, *core.Client, core.TreeOptions) error) {
	for steps := 1 + w.rng.IntN(8); ; steps += w.rng.IntN(8) {
		ctx, cancel := context.WithCancel(w.Context())
		left := steps
		c := w.dial()
		err := call(ctx, c, core.TreeOptions{Advanced: func(int64) {
			if left--; left == 0 {
				cancel()
			}
		}})
		cancel()
		time.Sleep(time.Second) // for the requests that were in flight
		require.NoError(w, c.Close())
		if err == nil {
			return
		}
		require.LessOrEqual(w, left, 0, "the call failed by itself: %v", err)
	}
}

// moveCheckpoints uploads, copies and renames checkpoints, often over older ones, and then deletes them.
func (w *treeFixture) moveCheckpoints(rounds int) {
	for round := range rounds {
		marker := []string{".metadata", "DONE"}[w.rng.IntN(2)]
		src, dst := fmt.Sprintf("%d/step/", round), fmt.Sprintf("%d/best/", round)
		w.watch(src + marker)
		w.watch(dst + marker)
		if w.rng.IntN(2) == 0 {
			w.save(dst, marker, "old")
		}
		var local string
		if round%4 == 0 {
			local = w.saveLocally(marker, "new")
		} else {
			w.save(src, marker, "new")
		}
		tree := core.Tree{Source: src, Target: dst}
		w.interrupt(func(ctx context.Context, c *core.Client, o core.TreeOptions) (err error) {
			switch round % 4 {
			case 0:
				_, err = c.UploadTree(ctx, core.Tree{Source: local, Target: dst}, o)
			case 1:
				_, err = c.CopyTree(ctx, c, tree, o)
			case 2:
				_, err = c.RenameTree(ctx, c, tree, o)
			case 3:
				_, err = c.RenameTree(ctx, w.client, tree, o)
			}
			return err
		})
		w.takeChanges()
		require.Equal(w, "new", string(w.bucket.Contents(dst+"z")))
		require.Contains(w, w.bucket.Keys(dst), dst+marker)
		require.Equal(w, round%4 == 1, len(w.bucket.Keys(src)) > 0)
		_, err := w.client.DeletePrefix(w.Context(), fmt.Append(nil, round, "/"))
		require.NoError(w, err)
		w.takeChanges()
	}
}

func TestTreesKeepMarkersBehindTheirData(t *testing.T) {
	withTrees(t, func(w *treeFixture) { w.moveCheckpoints(24) })
}

func TestRepeatedRenameLeavesTheOrderOfAnUninterruptedOne(t *testing.T) {
	withTrees(t, func(w *treeFixture) {
		w.watch("best/DONE")
		w.save("step/", "DONE", "weights")
		tree := core.Tree{Source: "step/", Target: "best/"}
		ctx, cancel := context.WithCancel(w.Context())
		defer cancel()
		_, err := w.client.RenameTree(ctx, w.client, tree, core.TreeOptions{Finished: func(r core.FileResult) {
			if r.Source == "step/DONE" {
				cancel()
			}
		}})
		require.ErrorIs(w, err, context.Canceled)
		w.takeChanges()
		require.Len(w, w.bucket.Keys("step/"), len(shardNames))

		// The bucket gives a copy another ETag if it divides it into other parts.
		if w.config.Direct != nil {
			shard, _ := w.bucket.Get("best/a")
			shard.ETag = `"other-2"`
			w.bucket.PutObject(shard)
			w.takeChanges()
		}
		c := w.dial()
		defer func() { _ = c.Close() }()
		renamed, err := c.RenameTree(w.Context(), c, tree, core.TreeOptions{})
		require.NoError(w, err)
		require.EqualValues(w, len(shardNames), renamed)
		for _, key := range w.takeChanges() {
			require.True(w, strings.HasPrefix(key, "step/"), "%s was written again", key)
		}
	})
}

func TestCopyDelaysTheMarkerOfAnotherProgram(t *testing.T) {
	withTrees(t, func(w *treeFixture) {
		for _, name := range slices.Concat([]string{".metadata"}, shardNames) {
			w.bucket.Put("theirs/"+name, []byte("weights"))
			time.Sleep(time.Second)
		}
		w.watch("theirs/.metadata")
		w.watch("ours/.metadata")
		tree := core.Tree{Source: "theirs/", Target: "ours/"}
		_, err := w.client.RenameTree(w.Context(), w.client, tree, core.TreeOptions{})
		require.NoError(w, err)
		w.takeChanges()
		require.Len(w, w.bucket.Keys("ours/"), len(shardNames)+1)
	})
}

// The cluster has no record of these files, so only their write IDs tell their order.
func TestCopyFromAReaderKeepsTheRecordedOrder(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		w := newTreeFixture(t, false)
		writer := w.client
		defer func() { _ = writer.Close() }()
		w.config.Writable = false
		reader := w.dial()
		defer func() { _ = reader.Close() }()
		w.config = core.Config{Config: kvd.Config{Namespace: servertest.BucketURL, Writable: true}}
		w.config.Direct = w.direct
		w.client = w.dial()
		defer func() { _ = w.client.Close() }()
		w.save("step/", "DONE", "weights")

		_, err := writer.CopyTree(t.Context(), reader, core.Tree{Source: "step/", Target: "best/"}, core.TreeOptions{})
		require.NoError(t, err)
		items, _, err := writer.ListInWriteOrder(t.Context(), []byte("best/"))
		require.NoError(t, err)
		require.Equal(t, "best/DONE", string(items[len(shardNames)].Key))
		require.EqualValues(t, 2, items[len(shardNames)].WriteOrder, "the shards form one wave")
	})
}

func TestUploadOfADatasetTakesFewWavesAndRewritesLittle(t *testing.T) {
	withTrees(t, func(w *treeFixture) {
		const classes, samples = 8, 4
		tree := core.Tree{Source: w.TempDir(), Target: "data/"}
		write := func(class, sample int, contents string) {
			name := filepath.Join(tree.Source, fmt.Sprint(class), fmt.Sprint(sample))
			require.NoError(w, os.MkdirAll(filepath.Dir(name), 0o700))
			require.NoError(w, os.WriteFile(name, []byte(contents), 0o600))
			require.NoError(w, os.Chtimes(name, time.Time{}, time.Unix(int64(class*samples+sample+1), 0)))
		}
		for i := range classes * samples {
			write(i/samples, i%samples, "sample")
		}
		upload := func() []string {
			uploaded, err := w.client.UploadTree(w.Context(), tree, core.TreeOptions{})
			require.NoError(w, err)
			require.EqualValues(w, classes*samples, uploaded)
			return slices.Compact(slices.Sorted(slices.Values(w.takeChanges())))
		}
		require.Len(w, upload(), classes*samples)
		items, _, err := w.client.ListInWriteOrder(w.Context(), []byte("data/"))
		require.NoError(w, err)
		require.EqualValues(w, 2, items[len(items)-1].WriteOrder)

		require.Empty(w, upload())
		write(5, 0, "edited")
		require.Equal(w, []string{"data/5/0", "data/5/3"}, upload())
	})
}

func TestUploadWithholdsTheMarkerOfAFileThatFails(t *testing.T) {
	withTrees(t, func(w *treeFixture) {
		tree := core.Tree{Source: w.saveLocally(".metadata", "weights"), Target: "step/"}
		require.NoError(w, os.Symlink("missing", filepath.Join(tree.Source, "broken")))
		_, err := w.client.UploadTree(w.Context(), tree, core.TreeOptions{KeepGoing: true})
		require.ErrorIs(w, err, os.ErrNotExist)
		changes := w.takeChanges()
		require.NotEmpty(w, changes)
		require.NotContains(w, changes, "step/.metadata")
	})
}

// A source without a marker may be a correction of one file, or one host's part of a checkpoint. Nothing would
// write the marker again, and PyTorch cannot load a checkpoint without its .metadata.
func TestUploadKeepsAMarkerThatTheSourceLacks(t *testing.T) {
	withTrees(t, func(w *treeFixture) {
		w.save("step/", ".metadata", "old")
		w.takeChanges()
		time.Sleep(time.Minute)
		path := filepath.Join(w.TempDir(), "a")
		require.NoError(w, os.WriteFile(path, []byte("corrected"), 0o600))
		_, err := w.client.UploadTree(w.Context(), core.Tree{Source: filepath.Dir(path), Target: "step/"}, core.TreeOptions{})
		require.NoError(w, err)
		w.takeChanges()
		require.Contains(w, w.bucket.Keys("step/"), "step/.metadata")
	})
}

func TestUploadThatCannotFinishDeletesNothing(t *testing.T) {
	withTrees(t, func(w *treeFixture) {
		w.save("step/", "DONE", "old")
		w.takeChanges()
		tree := core.Tree{Source: w.saveLocally("DONE", "new"), Target: "step/"}
		require.NoError(w, os.Symlink("missing", filepath.Join(tree.Source, "broken")))
		skipped := 0
		count := func(r core.FileResult) {
			if r.Skipped != "" {
				skipped++
			}
		}
		_, err := w.client.UploadTree(w.Context(), tree, core.TreeOptions{KeepGoing: true, Finished: count})
		require.ErrorIs(w, err, os.ErrNotExist)
		require.Empty(w, w.takeChanges())
		require.Equal(w, len(shardNames)+1, skipped)
	})
}

func TestUploadOfFilesWithEqualTimesGoesOnAfterAFailure(t *testing.T) {
	withTrees(t, func(w *treeFixture) {
		tree := core.Tree{Source: w.TempDir(), Target: "data/"}
		for _, name := range []string{"a", "b"} {
			require.NoError(w, os.WriteFile(filepath.Join(tree.Source, name), nil, 0o600))
			require.NoError(w, os.Chtimes(filepath.Join(tree.Source, name), time.Time{}, time.Unix(1, 0)))
		}
		require.NoError(w, os.Symlink("missing", filepath.Join(tree.Source, "broken")))
		uploaded, err := w.client.UploadTree(w.Context(), tree, core.TreeOptions{KeepGoing: true})
		require.ErrorIs(w, err, os.ErrNotExist)
		require.EqualValues(w, 2, uploaded)
	})
}

func TestTransferOfNamedFilesInALargeDirectory(t *testing.T) {
	withTrees(t, func(w *treeFixture) {
		const files = 3500 // several pages
		for i := range files {
			w.bucket.Put(fmt.Sprintf("d/%04d", i), []byte("sample"))
		}
		w.takeChanges()
		var tree core.Tree
		var want []string
		for _, name := range []string{"0000", "0999", "1000", "1000-missing", "3499"} {
			tree.Pairs = append(tree.Pairs, core.Pair{Source: "d/" + name, Target: "d/" + name + ".old"})
			if !strings.HasSuffix(name, "missing") {
				want = append(want, "d/"+name, "d/"+name+".old")
			}
		}
		_, err := w.client.RenameTree(w.Context(), w.client, tree, core.TreeOptions{})
		require.NoError(w, err)
		require.ElementsMatch(w, want, w.takeChanges())
	})
}

// Two clients can have different keys for one object.
func TestRenameOntoItselfThroughAnotherClientIsRefused(t *testing.T) {
	withTrees(t, func(w *treeFixture) {
		w.save("step/", "DONE", "weights")
		other := w.dial()
		defer func() { _ = other.Close() }()
		for _, tree := range []core.Tree{
			{Source: "step/", Target: "step/"},
			{Pairs: []core.Pair{{Source: "step/a", Target: "step/a"}}},
		} {
			_, err := other.RenameTree(w.Context(), w.client, tree, core.TreeOptions{})
			require.ErrorIs(w, err, kvd.ErrInvalid)
		}
	})
}
