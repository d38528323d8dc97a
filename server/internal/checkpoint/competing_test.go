package checkpoint_test

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	competingRanks = 3
	changesPerRank = 4
	// The ranks and the outside writer together change a key fewer than origin.MaxUploads times during one
	// call, so a put always succeeds.
	outsideChanges = 6
	maxFiles       = competingRanks*changesPerRank + outsideChanges
)

var contestedKeys = []string{"model", "optimizer"}

// A contest is a bucket in which ranks and an outside writer change the same large files.
type contest struct {
	t      *testing.T
	seed   uint64
	bucket *s3test.Memory
	// File n consists of the bytes from offset n on, and its size tells n. All files therefore differ
	// everywhere, and an object that mixes their parts equals none.
	bytes []byte
	files atomic.Int64

	mu      sync.Mutex
	outside *rand.Rand
	changes int // by the outside writer
}

// A direct writer sends a smaller file with one request.
var contestedSize = 2*origin.PartSize(0) + 1

func newContest(t *testing.T) (*contest, origin.Store) {
	c := &contest{t: t, seed: testutil.Seed(t), bucket: &s3test.Memory{}}
	c.bytes = servertest.RandomValue(int(contestedSize) + 2*maxFiles)
	c.outside = rand.New(rand.NewPCG(c.seed, competingRanks))
	c.bucket.Watch(c.checkObject)
	return c, startS3(t, c.bucket, c.interfere)
}

func (c *contest) file(n int64) []byte { return c.bytes[n : n+contestedSize+n] }

func (c *contest) newFile() []byte { return c.file(c.files.Add(1)) }

// checkObject checks each version that the bucket ever has.
func (c *contest) checkObject(key string) {
	obj, exists := c.bucket.Get(key)
	if !exists || !slices.Contains(contestedKeys, key) {
		return
	}
	n := obj.Size - contestedSize
	isWhole := n >= 1 && n <= c.files.Load() && bytes.Equal(obj.Bytes(), c.file(n))
	assert.True(c.t, isWhole, "%s has %d bytes that are no writer's file", key, obj.Size)
}

// interfere is the outside writer. It strikes while uploads are open, and at the first completion at the
// latest. It also throttles some requests.
func (c *contest) interfere(w http.ResponseWriter, r *http.Request) (answered bool) {
	key := strings.TrimPrefix(r.URL.Path, "/bucket/")
	if !slices.Contains(contestedKeys, key) || !r.URL.Query().Has("uploadId") {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	mustStrike := c.changes == 0 && requestKind(r) == "complete"
	if mustStrike || (c.changes < outsideChanges && c.outside.IntN(6) == 0) {
		c.changes++
		if c.outside.IntN(3) == 0 {
			c.bucket.Delete(key)
		} else {
			c.bucket.Put(key, c.newFile())
		}
	}
	if c.outside.IntN(20) != 0 {
		return false
	}
	refusal{http.StatusServiceUnavailable, "SlowDown"}.send(w)
	return true
}

// run has each client make its changes. mayOvertake is whether a streamed file may fail with a conflict.
func (c *contest) run(ctx context.Context, ranks []*core.Client, mayOvertake bool) {
	var running sync.WaitGroup
	for rank, client := range ranks {
		rng := rand.New(rand.NewPCG(c.seed, uint64(rank)))
		running.Go(func() {
			// All ranks begin by saving the same file.
			_, err := client.Put(ctx, []byte(contestedKeys[0]), c.newFile())
			assert.NoError(c.t, err)
			for range changesPerRank - 1 {
				assert.NoError(c.t, c.change(ctx, client, rng, mayOvertake))
			}
		})
	}
	running.Wait()
}

// change makes a random change, and returns any error that the other writers do not explain.
func (c *contest) change(ctx context.Context, client *core.Client, rng *rand.Rand, mayOvertake bool) error {
	i := rng.IntN(len(contestedKeys))
	key := []byte(contestedKeys[i])
	var err error
	switch rng.IntN(6) {
	case 0:
		_, err = client.Delete(ctx, key)
	case 1:
		_, err = client.Copy(ctx, []byte(contestedKeys[1-i]), key)
		if errors.Is(err, kvd.ErrOutcomeUnknown) && strings.Contains(err.Error(), "has not copied the source") {
			return nil
		}
	case 2, 3:
		_, err = client.Put(ctx, key, c.newFile())
		return err
	default:
		err = stream(ctx, client, key, c.newFile())
		if mayOvertake && errors.Is(err, kvd.ErrOriginConflict) {
			return nil
		}
		return err
	}
	if errors.Is(err, kvd.ErrNotFound) || errors.Is(err, kvd.ErrChanged) {
		return nil
	}
	return err
}

func stream(ctx context.Context, client *core.Client, key, data []byte) error {
	w, err := client.Create(ctx, key)
	if err != nil {
		return err
	}
	_, _ = w.Write(data) // Close returns any error
	return w.Close()
}

// finish checks that the contest has left nothing behind, and that each key can still be saved.
func (c *contest) finish(ctx context.Context, client *core.Client) {
	c.mu.Lock()
	require.Positive(c.t, c.changes)
	c.changes = outsideChanges
	c.mu.Unlock()
	for _, key := range contestedKeys {
		_, err := client.Put(ctx, []byte(key), c.file(1))
		require.NoError(c.t, err)
		require.NoError(c.t, client.Flush(ctx, nil, nil))
		require.True(c.t, bytes.Equal(c.file(1), c.bucket.Contents(key)), key)
	}
	testutil.Eventually(c.t, "all uploads have ended", func() bool { return len(c.bucket.Uploads()) == 0 })
}

// contestTimeout ends a call that would otherwise hang.
const contestTimeout = 2 * time.Minute

func TestCompetingWritersWithACluster(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), contestTimeout)
	defer cancel()
	c, store := newContest(t)
	cfg := startUploading(t, 3, store)
	var ranks []*core.Client
	for range competingRanks {
		ranks = append(ranks, openWriter(t, cfg, store.URL))
	}
	c.run(ctx, ranks, false)

	// A copy needs an operator only if the outside writer has both overtaken its upload and replaced its source.
	for {
		var left kvd.Backlog
		err := ranks[0].Flush(ctx, nil, func(b kvd.Backlog) { left = b })
		if err == nil {
			break
		}
		require.ErrorIs(t, err, kvd.ErrOriginConflict)
		require.ErrorContains(t, err, "is a copy of")
		require.NoError(t, ranks[0].Resolve(ctx, []byte(left.BlockedKey), core.Discard))
	}
	c.finish(ctx, ranks[0])
}

func TestCompetingWritersWithoutACluster(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), contestTimeout)
	defer cancel()
	c, store := newContest(t)
	var ranks []*core.Client
	for rank := range competingRanks {
		direct := &core.DirectConfig{
			Store:     store,
			SpoolDir:  t.TempDir(),
			Changed:   func(string) {},
			DialCache: func(context.Context) (*core.Client, error) { return nil, errors.New("no local cache") },
		}
		if rank == 0 {
			direct.RewriteSize = 2 * contestedSize // like a mount
		}
		ranks = append(ranks, openWriter(t, core.Config{Direct: direct}, store.URL))
	}
	c.run(ctx, ranks, true)
	c.finish(ctx, ranks[1])
}
