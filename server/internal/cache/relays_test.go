package cache_test

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

// A meteredConn counts the bytes that its other end has sent.
type meteredConn struct {
	net.Conn
	sent *atomic.Int64
}

func (c meteredConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.sent.Add(int64(n))
	return n, err
}

// A relayFixture has five nodes, and counts what each sends to the others.
type relayFixture struct {
	*servertest.CacheFixture
	sent [5]atomic.Int64
}

// addFile writes a file of one chunk whose owner and relay have the given indexes.
func (c *relayFixture) addFile(prefix string, owner, relay int) kvd.Item {
	reader := c.Nodes[relay].Cache.Chunks
	for i := 0; ; i++ {
		key := fmt.Sprint(prefix, i)
		relays := reader.Relays(reader.Nodes(), c.NamespaceID(), &chunks.Chunk{Object: origin.Object{Key: key}})
		if relays && c.OwnedChunks(key, layout.ChunkSize, uint64(owner+1)) == 1 {
			c.WriteFile(key, layout.ChunkSize)
			return c.Pinned(key)[0]
		}
	}
}

// readOn reads a file through some nodes, one shortly after the other. It returns how many chunks each
// node has sent.
func (c *relayFixture) readOn(file kvd.Item, nodes ...int) (sent [5]int64) {
	var hosts sync.WaitGroup
	for _, node := range nodes {
		hosts.Go(func() { assert.Nil(c.T, readThrough(c.CacheFixture, node, file).GetError()) })
		time.Sleep(10 * time.Millisecond)
	}
	hosts.Wait()
	for i := range sent {
		sent[i] = c.sent[i].Swap(0) / layout.ChunkSize
	}
	return sent
}

func TestRelays(t *testing.T) {
	const owner, relay = 0, 1
	servertest.Virtual(t, func(t *testing.T) {
		c := &relayFixture{}
		c.CacheFixture = servertest.StartCache(t, len(c.sent), func(cfg *server.Config) {
			cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := servertest.Dial(ctx, addr)
				if err != nil {
					return nil, err
				}
				return meteredConn{conn, &c.sent[slices.Index(cfg.Join, addr)]}, nil
			}
		})
		shared := c.addFile("shared", owner, relay)
		private := c.addFile("private", owner, relay)
		orphaned := c.addFile("orphaned", owner, relay)
		c.OnOrigin(func(string) error { time.Sleep(time.Second); return nil })

		require.Equal(t, [5]int64{owner: 1, relay: 2}, c.readOn(shared, relay, 2, 3), "while the relay waits")
		require.Equal(t, [5]int64{relay: 1}, c.readOn(shared, 4), "from the relay's copy")
		require.Equal(t, [5]int64{owner: 2}, c.readOn(private, 2, 3), "a relay fetches nothing just for others")
		c.StopNode(relay)
		require.Equal(t, [5]int64{owner: 2}, c.readOn(orphaned, 2, 3))
	})
}
