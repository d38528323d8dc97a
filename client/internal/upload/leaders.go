package upload

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
)

// Window limits the bytes of bulk writes in flight.
type Window interface {
	Do(ctx context.Context, bytes int, f func() error) error
}

// Leaders implements Cluster with a client's routes and congestion window.
type Leaders struct {
	Cluster *session.Cluster
	Window  Window
	Shared  Slots
}

// Slots implements Cluster.
func (l Leaders) Slots() Slots { return l.Shared }

// CallTimeout implements Cluster.
func (l Leaders) CallTimeout() time.Duration { return l.Cluster.Config().CallTimeout }

// ShardOf implements Cluster.
func (l Leaders) ShardOf(key []byte) uint32 {
	_, sh := l.Cluster.HashKey(key)
	return sh.ID
}

// Call implements Cluster.
func (l Leaders) Call(ctx context.Context, shard uint32, chunkBytes int, rpc RPC) error {
	ctx, cancel := l.Cluster.WithDeadline(ctx)
	defer cancel()
	// A request may have to wait behind the upload's other chunks. Starting with Timeouts set to 1
	// doubles the timeout of the first attempt.
	call := session.LeaderCall{Cluster: l.Cluster, Shard: l.Cluster.Shard(shard), Op: "upload", Timeouts: 1}
	run := func() error {
		return call.Run(ctx, func(ctx context.Context, _ *session.Node, r *conn.Remote) error { return rpc(ctx, r) })
	}
	if chunkBytes == 0 {
		return run()
	}
	return l.Window.Do(ctx, chunkBytes, run)
}
