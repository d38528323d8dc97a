package server

import (
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
)

// The tests in this file check that routine events fail no save.

// A slowListener's connections receive 2 Mbit/s each while slow is set.
type slowListener struct {
	net.Listener
	slow *atomic.Bool
}

func (l slowListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return slowConn{conn, l.slow}, err
}

type slowConn struct {
	net.Conn
	slow *atomic.Bool
}

func (c slowConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p[:min(len(p), 16<<10)])
	if c.slow.Load() {
		time.Sleep(time.Duration(n) * 4 * time.Microsecond)
	}
	return n, err
}

func TestSaveAvoidsSlowHolders(t *testing.T) {
	for _, c := range []struct {
		name  string
		host  string // of the writer
		slow  []uint64
		files int
		// limit is in virtual time. A file takes 8 seconds on a slow link.
		limit time.Duration
	}{
		{"Partner", "host-2", []uint64{4}, 4, 5 * time.Second},
		{"WriterWithoutNode", "elsewhere", []uint64{4}, 8, 12 * time.Second},
		{"AllOthers", "host-2", []uint64{1, 3, 4}, 2, 30 * time.Second},
	} {
		t.Run(c.name, func(t *testing.T) {
			var slow atomic.Bool
			throttle := func(cfg *Config) {
				virtualNet.BufferBytes = 32 << 10
				cfg.MaxInlineBytes = layout.ChunkSize
				cfg.ChunkGrace = time.Minute
				if slices.Contains(c.slow, founderID(cfg)) {
					cfg.Listen = func(network, addr string) (net.Listener, error) {
						l, err := virtualNet.Listen(network, addr)
						return slowListener{l, &slow}, err
					}
				}
			}
			withPlaced(t, 4, func(t *testing.T, w placedFixture) {
				w.cfg.HostID = c.host
				w.runs = w.dial("runs")
				value := randomValue(2 * layout.ChunkSize)
				slow.Store(true)
				began := time.Now()
				for range c.files {
					w.store("model.pt", value)
				}
				took := time.Since(began)
				slow.Store(false)
				require.Less(t, took, c.limit)
				w.requireValue("model.pt", value)
			}, throttle)
		})
	}
}
