//go:build linux

package agent

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/base/outage"
)

// An outageNotifier tells Python why the request in progress waits. Each connection has its own, because Python
// may not be reading the others. It is safe for concurrent use.
type outageNotifier struct {
	// mu is held while a notice is sent, so that none follows the response.
	mu       sync.Mutex
	tracker  *outage.Tracker // nil unless a request is in progress that waits through outages
	notified time.Time       // earlier reports need no notice
}

// begin returns the context for a request that waits through outages.
func (n *outageNotifier) begin(ctx context.Context, tracker *outage.Tracker) context.Context {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.tracker = tracker
	n.notified, _ = tracker.Latest()
	return outage.WithTracker(ctx, tracker)
}

// end must precede the last part of each response.
func (n *outageNotifier) end() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.tracker = nil
}

// notify sends an interim response if there is a new report of an outage.
func (n *outageNotifier) notify(sock *socket) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.tracker == nil {
		return nil
	}
	reported, cause := n.tracker.Latest()
	if !reported.After(n.notified) {
		return nil
	}
	n.notified = reported
	return sendInterim(sock, response{Outage: cause})
}
