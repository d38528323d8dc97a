package session

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// A node enforces the caller's deadline too, and may reach it first.
func TestRefusalOutlivesAnAttemptAtTheDeadline(t *testing.T) {
	runVirtual(t, "read only", func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		deadline, _ := ctx.Deadline()
		_, shard := f.c.Namespace().HashKey([]byte(theKey))
		call := LeaderCall{Cluster: f.c, Shard: shard, Op: "put"}
		refused := false
		err := call.Run(ctx, func(context.Context, *Node, *conn.Remote) error {
			if !refused {
				refused = true
				return &conn.Error{Class: kvd.ErrReadOnly, Detail: &kvdv1.ErrorDetail{RetryAfterMs: 100}}
			}
			time.Sleep(time.Until(deadline) - time.Millisecond)
			return &conn.Error{Class: kvd.ErrUnavailable}
		})
		require.ErrorIs(t, err, kvd.ErrReadOnly)
	})
}

func TestAnyReplicaFindsTheOnlyOneThatAnswers(t *testing.T) {
	runVirtual(t, "one dead, one hung", func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		f.Nodes[2].Kill()
		f.Locked(func() { f.Nodes[0].Hung = true })
		time.Sleep(time.Second)
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		var asked []uint64
		call := LeaderCall{Cluster: f.c, Shard: f.c.Namespace().Shard(1), Op: "list", AnyReplica: true}
		err := call.Run(ctx, func(ctx context.Context, n *Node, r *conn.Remote) error {
			asked = append(asked, n.ID)
			_, err := r.KV.Get(ctx, &kvdv1.GetRequest{Key: []byte(theKey), Consistency: kvdv1.Consistency_CONSISTENCY_STALE})
			return conn.FromRPC(r.Addr, err)
		})
		require.NoError(t, err)
		require.Equal(t, []uint64{1, 2}, asked)
	})
}
