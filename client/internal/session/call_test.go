package session

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/clienttest"
	"github.com/kvd-io/kvd/client/internal/conn"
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
				return &conn.Error{Class: conn.ErrReadOnly, Detail: &kvdv1.ErrorDetail{RetryAfterMs: 100}}
			}
			time.Sleep(time.Until(deadline) - time.Millisecond)
			return &conn.Error{Class: conn.ErrUnavailable}
		})
		require.ErrorIs(t, err, conn.ErrReadOnly)
	})
}
