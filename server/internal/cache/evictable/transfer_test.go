package evictable_test

import (
	"context"
	"net"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

// A watchingConn notes whether it is asked to write one byte of memory, as the end of a buffer.
type watchingConn struct {
	net.Conn
	watched *byte
	seen    *atomic.Bool
}

func (c watchingConn) Write(p []byte) (int, error) {
	if len(p) > 0 && &p[len(p)-1] == c.watched {
		c.seen.Store(true)
	}
	return c.Conn.Write(p)
}

func TestChunksAreSentFromTheCallersMemory(t *testing.T) {
	withQuota(t, ample, func(t *testing.T, f *fixture) {
		value := valueOf(0, layout.ChunkSize)
		var seen atomic.Bool
		f.ClientConfig.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := servertest.Dial(ctx, addr)
			return watchingConn{Conn: conn, watched: &value[len(value)-1], seen: &seen}, err
		}
		writer := f.Dial()
		for range 2 { // The first request on a connection is sent whole.
			_, err := writer.Put(f.ctx, []byte("key"), value)
			require.NoError(t, err)
		}
		require.True(t, seen.Load())
		require.True(t, f.hits("key", value))
	})
}
