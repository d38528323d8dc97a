package session

import (
	"context"
	"errors"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/rdma"
)

// pathReason explains why a transport is not used for a node. Its name appears in Stats and
// metrics.
type pathReason uint8

const (
	pathUsable      pathReason = iota
	pathNotServed              // the node does not offer the transport
	pathOtherHost              // shared memory cannot reach another host
	pathPlain                  // the transport is unencrypted and TLS is required
	pathUnsupported            // this host does not support the transport
	pathDenied                 // the node denied access
	pathExhausted              // a node or device limit was reached
	pathRevoked                // the node revoked the connection
	pathLost                   // the connection broke
	pathStalled                // READs did not complete
	pathHandshake              // the handshake failed
	pathTimeout                // connecting timed out
	pathFailed                 // any other error
	pathReasonCount
)

var pathReasonNames = [pathReasonCount]string{
	pathUsable:      "none",
	pathNotServed:   "not_served",
	pathOtherHost:   "another_host",
	pathPlain:       "plaintext",
	pathUnsupported: "unsupported",
	pathDenied:      "denied",
	pathExhausted:   "exhausted",
	pathRevoked:     "revoked",
	pathLost:        "connection_lost",
	pathStalled:     "stalled",
	pathHandshake:   "handshake",
	pathTimeout:     "timeout",
	pathFailed:      "failed",
}

func (r pathReason) String() string { return pathReasonNames[r] }

const plaintextReason = "transport sends plain text but TLS is required; " +
	"set AllowPlaintextReads if the network is trusted"

// fallback reports whether r counts as a transport fallback in Stats. It does not if the transport
// was never an option for the node, such as shared memory on another host.
func (r pathReason) fallback() bool { return r >= pathPlain }

// retryable reports whether the transport may work later without a restart or configuration change.
func (r pathReason) retryable() bool { return r >= pathUnsupported }

// transient reports whether r is the failure of a previously working connection.
func (r pathReason) transient() bool { return r == pathLost || r == pathStalled || r == pathRevoked }

// classifyPath maps a connection error to a pathReason.
func classifyPath(err error) pathReason {
	if e, ok := errors.AsType[*conn.Error](err); ok && e.TimedOut {
		return pathTimeout
	}
	if conn.ReasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_READY { // the node needs longer than it lets a handshake wait
		return pathTimeout
	}
	for _, c := range [...]struct {
		class  error
		reason pathReason
	}{
		{rdma.ErrUnsupported, pathUnsupported},
		{rdma.ErrExhausted, pathExhausted}, {kvd.ErrExhausted, pathExhausted},
		{kvd.ErrDenied, pathDenied},
		{rdma.ErrRevoked, pathRevoked},
		{errStalled, pathStalled},
		{rdma.ErrConnLost, pathLost}, {rdma.ErrClosed, pathLost}, {rdma.ErrAccess, pathLost},
		{rdma.ErrHandshake, pathHandshake}, {kvd.ErrInvalid, pathHandshake}, {kvd.ErrIncompatible, pathHandshake},
		{rdma.ErrTimeout, pathTimeout}, {context.DeadlineExceeded, pathTimeout},
	} {
		if errors.Is(err, c.class) {
			return c.reason
		}
	}
	return pathFailed
}

// nodeBoot holds the state that lasts until a node restarts. Known locations are tied to a
// nodeBoot rather than to a session, because they stay valid when the client reconnects or changes
// transports.
type nodeBoot struct {
	id          uint64
	incarnation uint32 // tags known locations, so that a node restart invalidates them
	cfg         *Config
	mu          struct {
		sync.Mutex
		paths []path // indexed like Transports.list
	}
}

// path tracks the health of one transport to one node.
type path struct {
	why         pathReason // latest failure, or pathUsable
	text        string
	retryAt     time.Time        // earliest time to retry
	backoff     *backoff.Backoff // nil until the first failure
	connectedAt time.Time        // zero while disconnected
}

const (
	// retryPathMin and retryPathMax bound the backoff for a failed transport.
	retryPathMin = 100 * time.Millisecond
	retryPathMax = 30 * time.Second
	// stableAfter is how long a connection must last to reset the backoff. If connecting were enough,
	// clients would constantly reconnect over a link that flaps.
	stableAfter = 30 * time.Second
	// retryOnlyPath caps the backoff when a node's only one-sided transport fails after having
	// worked. Reads use gRPC in the meantime, so the cap is low.
	retryOnlyPath = time.Second
)

// bootOf returns the state for the node's process with the given boot ID. It discards any state
// kept for a different boot ID of that node.
func (ts *Transports) bootOf(node, id uint64) *nodeBoot {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	b := ts.mu.boots[node]
	if b == nil || b.id != id {
		ts.mu.incarnation++
		b = &nodeBoot{id: id, incarnation: ts.mu.incarnation, cfg: ts.cfg}
		b.mu.paths = make([]path, len(ts.list))
		ts.mu.boots[node] = b
	}
	return b
}

// blocked returns the latest failure of transport i if its retry backoff has not expired, and
// pathUsable otherwise.
func (b *nodeBoot) blocked(i int, now time.Time) (pathReason, string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	p := &b.mu.paths[i]
	if p.why == pathUsable || !now.Before(p.retryAt) {
		return pathUsable, ""
	}
	return p.why, p.text
}

// latest returns the outcome of the latest attempt to use transport i.
func (b *nodeBoot) latest(i int) (pathReason, string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.mu.paths[i].why, b.mu.paths[i].text
}

// failed records a failure of transport i and starts its retry backoff.
func (b *nodeBoot) failed(i int, why pathReason, text string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	p := &b.mu.paths[i]
	now := time.Now()
	if p.backoff == nil || (!p.connectedAt.IsZero() && now.Sub(p.connectedAt) >= stableAfter) {
		p.backoff = b.cfg.NewBackoff(b.id+uint64(i), retryPathMin, retryPathMax)
	}
	p.why = why
	p.text = text
	p.connectedAt = time.Time{}
	p.retryAt = now.Add(p.backoff.Next())
}

func (b *nodeBoot) connected(i int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.mu.paths[i].why, b.mu.paths[i].text = pathUsable, ""
	b.mu.paths[i].connectedAt = time.Now()
}

// nextTry returns the earliest time to retry a transport that s skipped. ok is false if none is
// retryable.
func (b *nodeBoot) nextTry(s *Session) (at time.Time, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, o := range s.skipped {
		if !o.why.retryable() {
			continue
		}
		p := &b.mu.paths[o.transport]
		if s.Conn == nil && p.why.transient() {
			if soon := time.Now().Add(retryOnlyPath); soon.Before(p.retryAt) {
				p.retryAt = soon
			}
		}
		if !ok || p.retryAt.Before(at) {
			at, ok = p.retryAt, true
		}
	}
	return at, ok
}
