package checkpoint_test

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// An idleFixture is a cluster whose jobs have written to s3://lab and ended.
type idleFixture struct {
	*servertest.WritableFixture
	fault    atomic.Pointer[func(context.Context) error] // answers the bucket's requests, if set
	denied   atomic.Pointer[string]                      // a prefix of keys, if set
	deniedOp atomic.Pointer[s3test.Op]
	requests atomic.Int64
	puts     atomic.Int64 // that have succeeded
}

// withIdleCluster gives each of the jobs a namespace of its own.
func withIdleCluster(t *testing.T, jobs int, f func(*testing.T, *idleFixture)) {
	servertest.Virtual(t, func(t *testing.T) {
		c := &idleFixture{}
		var bucket s3test.Memory
		store := bucket.Store("lab", func(ctx context.Context, r s3test.Request, serve func() error) error {
			c.requests.Add(1)
			if fault := c.fault.Load(); fault != nil {
				return (*fault)(ctx)
			}
			if prefix := c.denied.Load(); prefix != nil && strings.HasPrefix(r.Key, *prefix) {
				return deny(ctx)
			}
			if op := c.deniedOp.Load(); op != nil && *op == r.Op {
				return deny(ctx)
			}
			err := serve()
			if err == nil && r.Op == s3test.OpPut {
				c.puts.Add(1)
			}
			return err
		})
		c.WritableFixture = servertest.StartWritableWithConfig(t, 3, 0, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, store)
		})
		c.Ctx = t.Context()
		for i := range jobs {
			url := fmt.Sprintf("s3://lab/job-%d/", i)
			c.Grant(url)
			c.runJob(url)
		}
		time.Sleep(35 * time.Second) // until the nodes have made their first periodic check of the marks
		f(t, c)
	})
}

// runJob saves a file under a URL, and waits for its upload.
func (c *idleFixture) runJob(url string) {
	cfg := c.ClientConfig
	cfg.Namespace = url
	cfg.Writable = true
	job, err := core.Dial(c.Ctx, cfg)
	require.NoError(c.T, err)
	_, err = job.Put(c.Ctx, []byte("final.pt"), []byte("weights"))
	require.NoError(c.T, err)
	require.NoError(c.T, job.Flush(c.Ctx, nil, nil))
	require.NoError(c.T, job.Close())
}

// requestsInAMinute returns the number of requests that the bucket gets in the next minute.
func (c *idleFixture) requestsInAMinute() int64 {
	before := c.requests.Load()
	time.Sleep(time.Minute)
	return c.requests.Load() - before
}

func deny(context.Context) error { return origin.Answered(origin.ErrDenied) }

func TestIdleClusterNoticesThatItsBucketFails(t *testing.T) {
	faults := map[string]func(context.Context) error{
		"denied": deny,
		"down":   func(context.Context) error { return origin.Answered(origin.ErrUnavailable) },
		"frozen": func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		},
	}
	withIdleCluster(t, 1, func(t *testing.T, c *idleFixture) {
		for name, fault := range faults {
			require.Empty(t, failingNodes(c.WritableFixture), name)
			c.fault.Store(&fault)
			time.Sleep(15 * time.Second)
			require.Equal(t, []uint64{1, 2, 3}, failingNodes(c.WritableFixture), name)
			c.fault.Store(nil)
			time.Sleep(15 * time.Second)
		}
		require.Empty(t, failingNodes(c.WritableFixture))
	})
}

func TestIdleClusterRarelyAsksItsBucket(t *testing.T) {
	const nodes, pingsPerMinute = 3, 13
	withIdleCluster(t, 4, func(t *testing.T, c *idleFixture) {
		require.LessOrEqual(t, c.requestsInAMinute(), int64(nodes*pingsPerMinute), "for all namespaces together")
		c.fault.Store(new(deny))
		require.LessOrEqual(t, c.requestsInAMinute(), int64(nodes*(pingsPerMinute+1)), "once all of them are denied")
	})
	withIdleCluster(t, 1, func(t *testing.T, c *idleFixture) {
		c.fault.Store(new(deny))
		c.StopNode(2)
		require.NoError(t, c.StartNode(2))
		time.Sleep(time.Minute)
		require.LessOrEqual(t, c.requestsInAMinute(), int64(nodes*pingsPerMinute), "while it is denied")
		require.Equal(t, []uint64{1, 2, 3}, failingNodes(c.WritableFixture))
	})
}

func TestDeniedDirectoryOfAFinishedJobIsHealthy(t *testing.T) {
	withIdleCluster(t, 0, func(t *testing.T, c *idleFixture) {
		c.runJob("s3://lab/first/")
		c.runJob("s3://lab/last/")
		time.Sleep(time.Minute) // until the periodic check has seen both marks
		for _, dir := range []string{"first/", "last/"} {
			c.denied.Store(&dir)
			time.Sleep(15 * time.Second)
			require.Empty(t, failingNodes(c.WritableFixture), dir)
		}
		c.denied.Store(new(""))
		time.Sleep(15 * time.Second)
		require.NotEmpty(t, failingNodes(c.WritableFixture))
	})
}

func TestIdleClusterNoticesThatOneKindOfRequestIsDenied(t *testing.T) {
	withIdleCluster(t, 2, func(t *testing.T, c *idleFixture) {
		puts := c.puts.Load()
		for name, op := range map[string]s3test.Op{"list": s3test.OpList, "put": s3test.OpPut} {
			c.deniedOp.Store(&op)
			time.Sleep(70 * time.Second)
			require.NotEmpty(t, failingNodes(c.WritableFixture), name)
			c.deniedOp.Store(nil)
			time.Sleep(25 * time.Second)
			require.Empty(t, failingNodes(c.WritableFixture), name)
		}
		require.Equal(t, puts, c.puts.Load(), "the checks have written objects")
	})
}

func TestDeniedDirectoryIsAFaultWhileItsJobRuns(t *testing.T) {
	withIdleCluster(t, 0, func(t *testing.T, c *idleFixture) {
		c.runJob("s3://lab/first/")
		cfg := c.ClientConfig
		cfg.Namespace = "s3://lab/running/"
		cfg.Writable = true
		job, err := core.Dial(c.Ctx, cfg)
		require.NoError(t, err)
		defer job.Close()
		c.runJob("s3://lab/last/")

		c.denied.Store(new("running/"))
		time.Sleep(70 * time.Second)
		require.NotEmpty(t, failingNodes(c.WritableFixture))
		require.NoError(t, job.Close())
		time.Sleep(90 * time.Second)
		require.Empty(t, failingNodes(c.WritableFixture))
	})
}

func TestPingsHideNoDenialOfReads(t *testing.T) {
	withIdleCluster(t, 0, func(t *testing.T, c *idleFixture) {
		c.runJob("s3://lab/run/")
		reader := c.Dial("s3://lab/")
		c.denied.Store(new("data/"))
		_, err := reader.Get(c.Ctx, []byte("data/sample"))
		require.Error(t, err)
		time.Sleep(4 * time.Second)
		failing := failingNodes(c.WritableFixture)
		require.NotEmpty(t, failing)
		time.Sleep(15 * time.Second)
		require.Equal(t, failing, failingNodes(c.WritableFixture))
	})
}

func TestRemovedDirectoryIsAFaultOnceItIsUsed(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		w.Store("final.pt", []byte("weights"))
		w.Flush()
		require.NoError(t, os.RemoveAll(w.Dir))
		time.Sleep(20 * time.Second)
		require.Empty(t, failingNodes(w))

		w.Store("next.pt", []byte("weights"))
		time.Sleep(10 * time.Second)
		require.Equal(t, []uint64{1}, failingNodes(w))
	})
}
