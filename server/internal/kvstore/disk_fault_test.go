//go:build chaos

package kvstore_test

import (
	"context"
	"fmt"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/framework/faults"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// startFaulty starts one node and returns a function that injects disk and clock faults.
func startFaulty(t *testing.T) (c *servertest.Cluster, order func(faults.Config) faults.State) {
	socket := filepath.Join(t.TempDir(), "chaos")
	l, err := faults.Listen(socket)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	c = servertest.Start(t, 1, 1, func(cfg *server.Config) {
		cfg.FS, cfg.Clock, cfg.MinFreeDisk = l.Disk, l.Clock, 64<<20
	})
	return c, func(o faults.Config) faults.State {
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		defer cancel()
		st, err := faults.Send(ctx, socket, o)
		require.NoError(t, err)
		return st
	}
}

// A failed sync stops the node without acknowledging the write.
func TestDiskFaultFailedSync(t *testing.T) {
	t.Parallel()
	c, order := startFaulty(t)
	for i := range 20 {
		_, err := c.Put(fmt.Sprint("key-", i), "before", nil)
		require.NoError(t, err)
	}
	order(faults.Config{FailSync: true})
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	_, err := c.KVClient(0).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("key-0"), Value: []byte("after")})
	require.Error(t, err, "acknowledged without a sync")
	select {
	case err = <-c.Nodes[0].Fatal():
		require.ErrorIs(t, err, syscall.EIO)
	case <-ctx.Done():
		t.Fatal("node kept running after a failed log sync")
	}
	require.NotZero(t, order(faults.Config{}).Failed)
	require.ErrorIs(t, c.Nodes[0].Stop(ctx), engine.ErrFailed)
	require.NoError(t, c.Conns[0].Close())
	c.Nodes[0] = nil
	require.NoError(t, c.StartNode(0))
	for i := range 20 {
		g, err := c.Get(fmt.Sprint("key-", i))
		require.NoError(t, err)
		require.True(t, string(g.GetValue()) == "before" || (i == 0 && string(g.GetValue()) == "after"), "key-%d is %q",
			i, g.GetValue())
	}
}

// A full disk rejects writes but not reads. Writes resume when space is freed.
func TestDiskFaultFull(t *testing.T) {
	t.Parallel()
	c, order := startFaulty(t)
	_, err := c.Put("key", "value", nil)
	require.NoError(t, err)
	order(faults.Config{Full: true, Left: 40 << 20})
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	put := func() error {
		_, err := c.KVClient(0).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("other"), Value: []byte("value")})
		return err
	}
	testutil.Eventually(t, "writes are rejected", func() bool { err = put(); return err != nil })
	require.Equal(t, codes.ResourceExhausted, status.Code(err), "%v", err)
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_READ_ONLY)
	g, err := c.Get("key")
	require.NoError(t, err)
	require.Equal(t, "value", string(g.GetValue()))
	order(faults.Config{})
	testutil.Eventually(t, "writes resume", func() bool { return put() == nil })
}

// A leader whose disk stalls for longer than an election timeout gives up leadership.
func TestDiskFaultStalledLeader(t *testing.T) {
	t.Parallel()
	var sockets []string
	var disks []*faults.Listener
	for range 3 {
		socket := filepath.Join(t.TempDir(), "chaos")
		l, err := faults.Listen(socket)
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, l.Close()) })
		sockets, disks = append(sockets, socket), append(disks, l)
	}
	c := servertest.Start(t, 3, 1, func(cfg *server.Config) { cfg.FS = disks[servertest.FounderID(cfg)-1].Disk })
	_, err := c.Put("key", "before", nil)
	require.NoError(t, err)
	leader := c.LeaderOf(1)
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	order := func(o faults.Config) {
		_, err := faults.Send(ctx, sockets[leader], o)
		require.NoError(t, err)
	}
	order(faults.Config{StallSync: true})
	defer order(faults.Config{})
	go func() { // write a key so that the leader has to sync its log
		_, _ = c.KVClient(leader).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("stuck"), Value: []byte("x")})
	}()
	require.Eventually(t, func() bool {
		for i := range c.Nodes {
			if i == leader {
				continue
			}
			if _, err := c.KVClient(i).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("key"),
				Value: []byte("after")}); err == nil {
				return true
			}
		}
		return false
	}, time.Minute, 5*time.Millisecond, "no other node accepted a write")
	require.Zero(t, c.Nodes[leader].Replica(1).ServedTerm())
}

// A write is not acknowledged while its sync is stalled. Slow I/O and clock jumps cause no errors.
func TestDiskFaultStalledSync(t *testing.T) {
	t.Parallel()
	c, order := startFaulty(t)
	_, err := c.Put("key", "before", nil)
	require.NoError(t, err)
	order(faults.Config{StallSync: true})
	done := make(chan error, 1)
	go func() {
		_, err := c.Put("key", "after", nil)
		done <- err
	}()
	testutil.Eventually(t, "a sync stalls", func() bool { return order(faults.Config{StallSync: true}).Stalled > 0 })
	select {
	case err := <-done:
		t.Fatalf("put returned while the sync was stalled: %v", err)
	default:
	}
	order(faults.Config{Slow: 5 * time.Millisecond, Shift: time.Hour})
	require.NoError(t, <-done)
	_, err = c.Put("key", "slow", nil)
	require.NoError(t, err)
	st := order(faults.Config{Shift: -time.Hour})
	require.NotZero(t, st.Slowed)
	require.WithinDuration(t, time.Now().Add(-time.Hour), st.Now, time.Minute)
	_, err = c.Put("key", "again", nil)
	require.NoError(t, err)
	require.NotZero(t, order(faults.Config{}).Shifted)
}
