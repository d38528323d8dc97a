package checkpoint_test

import (
	"context"
	"io"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server/servertest"
)

// deniedDriver denies every read while denied is set.
type deniedDriver struct {
	origin.Driver
	denied *atomic.Bool
}

func (d deniedDriver) Stat(ctx context.Context, key string) (origin.Object, error) {
	if d.denied.Load() {
		return origin.Object{}, origin.ErrDenied
	}
	return d.Driver.Stat(ctx, key)
}

func (d deniedDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	if d.denied.Load() {
		return origin.Object{}, nil, origin.ErrDenied
	}
	return d.Driver.Read(ctx, r)
}

// failingNodes returns the nodes that health names for a failing origin.
func failingNodes(w *servertest.WritableFixture) []uint64 {
	report, err := w.Admin.Report(w.Ctx)
	require.NoError(w.T, err)
	var nodes []uint64
	for _, r := range health.Check(report, health.DefaultLimits).Reasons {
		if r.Code == health.OriginFailing {
			nodes = append(nodes, r.Nodes...)
		}
	}
	return nodes
}

func TestIdleNodeWithWrongCredentialsIsNotHealthy(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		var denied atomic.Bool
		denied.Store(true)
		w.StopNode(2)
		stores := w.Configs[2].Stores
		writable := slices.IndexFunc(stores, func(s origin.Store) bool { return s.URL == "s3://writable/" })
		stores[writable].Open = func(path string) (origin.Driver, error) {
			d, err := dirstore.New(w.Dir).Open(path)
			return deniedDriver{d, &denied}, err
		}
		require.NoError(t, w.StartNode(2))
		time.Sleep(10 * time.Second)
		require.Equal(t, []uint64{3}, failingNodes(w))

		// Reads that fail on the same node do not report it twice. Other nodes then answer them.
		for key := range strings.SplitSeq("a b c d e f g h i j k l", " ") {
			_, err := w.Runs.Get(w.Ctx, []byte(key))
			require.ErrorIs(t, err, kvd.ErrNotFound)
		}
		time.Sleep(10 * time.Second)
		require.Equal(t, []uint64{3}, failingNodes(w))

		denied.Store(false)
		time.Sleep(10 * time.Second)
		require.Empty(t, failingNodes(w))
	})
}

func TestRemovedDirectoryOfAFinishedJobIsHealthy(t *testing.T) {
	for _, name := range []string{"missing", "empty"} {
		t.Run(name, func(t *testing.T) {
			servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
				w.Store("final.pt", []byte("weights"))
				w.Flush()
				w.StopNode(2)
				require.NoError(t, os.RemoveAll(w.Dir))
				if name == "empty" {
					require.NoError(t, os.Mkdir(w.Dir, 0o755))
				}
				require.NoError(t, w.StartNode(2))
				time.Sleep(10 * time.Second)
				require.Empty(t, failingNodes(w))
			})
		})
	}
}
