package servertest

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/storage/layout"
)

// The size of the model of a HostsFixture.
const (
	ModelChunks = 6 * layout.RunChunks
	ModelSize   = ModelChunks * layout.ChunkSize
)

// HostsFixture is a cluster of three hosts. Its clients are on the host of the first node.
type HostsFixture struct {
	*CacheFixture
	Fabric *simnic.Fabric
	Model  kvd.Item
	Hung   atomic.Bool  // nothing passes between the last node and the others
	Lag    atomic.Int64 // delays its responses to them, in nanoseconds
}

// faultyConn is a connection between the last node of a HostsFixture and another.
type faultyConn struct {
	net.Conn
	c *HostsFixture
}

func (f faultyConn) Write(p []byte) (int, error) {
	for f.c.Hung.Load() {
		time.Sleep(10 * time.Millisecond)
	}
	return f.Conn.Write(p)
}

// WithHosts calls f with a listed model that no node has read. Clients reach the other hosts over the
// named transport.
func WithHosts(t *testing.T, transport string, f func(*testing.T, *HostsFixture), change ...func(*server.Config)) {
	Virtual(t, func(t *testing.T) {
		timers := struct{ clock.Clock }{clock.System} // with clock.System itself the fabric would spin
		fabric, err := simnic.New(simnic.Config{Clock: timers, Delay: simnic.Range{Max: time.Millisecond}})
		require.NoError(t, err)
		t.Cleanup(fabric.Close)
		c := &HostsFixture{Fabric: fabric}
		defer c.Hung.Store(false)
		defer c.Lag.Store(0)
		connect := func(cfg *server.Config) {
			id := FounderID(cfg)
			cfg.Providers = []rdma.Provider{RenameProvider(fabric.Host(fmt.Sprint("node ", id)), transport)}
			if id == 1 {
				cfg.HostID = shm.HostID()
				cfg.Providers = append(cfg.Providers, RenameProvider(fabric.Host("memory"), "shm"))
			}
			last := cfg.Join[2]
			cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := Dial(ctx, addr)
				if err == nil && addr == last {
					conn = LaggingConn{conn, &c.Lag}
				}
				if err == nil && (id == 3 || addr == last) {
					conn = faultyConn{conn, c}
				}
				return conn, err
			}
		}
		c.CacheFixture = StartCache(t, 3, append(change, connect)...)
		c.ClientConfig.Transport = kvd.TransportAuto
		c.ClientConfig.Providers = []rdma.Provider{
			RenameProvider(fabric.Host("client memory"), "shm"),
			RenameProvider(fabric.Host("client"), transport),
		}
		c.Client = c.Dial("data")
		c.Model = c.addModel("model", ModelSize)
		f(t, c)
	})
}

// addModel writes and lists a file of which every node owns some chunks.
func (c *HostsFixture) addModel(prefix string, size int) kvd.Item {
	for i := 0; ; i++ {
		key := fmt.Sprint(prefix, i)
		if c.OwnedChunks(key, size, 1) > 0 && c.OwnedChunks(key, size, 2) > 0 && c.OwnedChunks(key, size, 3) > 0 {
			c.WriteFile(key, size)
			return c.Pinned(key)[0]
		}
	}
}
