package conn

import (
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/tcpinfo"
)

const (
	// A connection is busy while it delivers busyBytes per extension. Probes alone deliver far less.
	extension = time.Second
	busyBytes = 32 << 10
	// maxExtensions ends a request that is stuck on a node that serves others.
	maxExtensions = 30
)

// LinkInfo returns the state of the latest connection to r, which is zero for a tunnel.
func (r *Remote) LinkInfo() tcpinfo.Info { return r.reach.socket.info() }

// BulkLinkInfo is like LinkInfo for the auxiliary connections to r.
func (r *Remote) BulkLinkInfo() (info tcpinfo.Info) {
	for _, aux := range r.reach.auxiliaries.Conns() {
		info = info.Merge(aux.socket.info())
	}
	return info
}

// A socket holds the latest connection that a gRPC client has dialed.
type socket struct{ atomic.Pointer[net.Conn] }

func (s *socket) info() tcpinfo.Info {
	if c := s.Load(); c != nil {
		return tcpinfo.Of(*c)
	}
	return tcpinfo.Info{}
}

// A watchdog is a timer for the next response of a stream. It waits longer while the connection is
// busy, because the response may be queued behind those of other streams.
type watchdog struct {
	link   interface{ LinkInfo() tcpinfo.Info }
	expire func()

	mu         sync.Mutex
	timer      *time.Timer
	armed      bool
	extensions int
	received   uint64 // at the latest extension
}

func newWatchdog(link interface{ LinkInfo() tcpinfo.Info }, d time.Duration, expire func()) *watchdog {
	w := &watchdog{link: link, expire: expire, armed: true}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(d, w.check)
	return w
}

func (w *watchdog) Reset(d time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.armed = true
	w.extensions = 0
	w.timer.Reset(d)
}

func (w *watchdog) Stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.armed = false
	w.timer.Stop()
}

func (w *watchdog) check() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.armed {
		return
	}
	info := w.link.LinkInfo()
	busy := info.Received >= w.received+busyBytes
	if w.extensions == 0 {
		busy = time.Since(info.Active) < extension
	}
	if !busy || w.extensions == maxExtensions {
		w.expire()
		return
	}
	w.extensions++
	w.received = info.Received
	w.timer.Reset(extension)
}
