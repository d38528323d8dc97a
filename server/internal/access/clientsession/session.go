package clientsession

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// A session grants one client access to one namespace on this node. It lasts as long as its
// OpenSession stream.
type session struct {
	id        string
	client    string
	owner     string // see auth.Principal.Owner
	tokenID   string // ID of the token that opened the session; empty without authentication
	namespace *kvdv1.NamespaceInfo
	canRead   bool // whether the session's token has read permission, which memory access requires
	// writer is set if a client, not a node, may write to a writable namespace through the session.
	writer atomic.Bool
	// timeline is that of the client, if the namespace is writable and has an origin.
	timeline atomic.Pointer[kvdv1.Timeline]
	// directory is that of the client's URL.
	directory string

	// evicted is closed when the node ends the session, after evictReason has been set.
	evicted     chan struct{}
	evictReason string
	evictOnce   sync.Once
	closeOnce   sync.Once

	mu struct {
		sync.Mutex
		endpoints    map[rdma.Endpoint]struct{}
		connections  int // open transport connections plus handshakes in progress
		closed       bool
		usage        usage
		hits, misses uint64 // the highest kvdv1.GetCounts that the client has reported
		writtenBytes uint64 // the highest sum that the client has reported
	}
}

// logID returns a prefix of the session ID that is safe to log.
func (s *session) logID() string { return hex.EncodeToString([]byte(s.id[:4])) }

const (
	// These limits bound the resources that clients can hold on a node.
	maxSessions           = 1 << 14
	maxSessionsPerToken   = maxSessions / 2
	maxSessionConnections = 256
	maxClientNameBytes    = 256
	// These limits bound the cost of a single request.
	maxRegionsPerRequest = 1 << 14
	maxHitsPerRequest    = 1 << 14
	maxRoutesPerRequest  = 1 << 12
)

// reserve claims room for one more connection under the session's limit. The caller must then call
// add or unreserve.
func (s *session) reserve() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.mu.closed:
		return errSessionClosed
	case s.mu.connections == maxSessionConnections:
		return rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED,
			"session has reached its limit of %d connections", maxSessionConnections)
	}
	s.mu.connections++
	return nil
}

func (s *session) unreserve() {
	s.mu.Lock()
	s.mu.connections--
	s.mu.Unlock()
}

// add attaches a connection to the session. It returns false if the session is closed.
func (s *session) add(ep rdma.Endpoint) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.closed {
		return false
	}
	s.mu.endpoints[ep] = struct{}{}
	return true
}

func (s *session) remove(ep rdma.Endpoint) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.mu.endpoints, ep)
	s.mu.connections--
}

// readLent fills dst from memory that the client has exposed to this node over one of the session's
// connections; see rdma.Lender.
func (s *session) readLent(dst []byte, offset uint64) error {
	s.mu.Lock()
	endpoints := slices.Collect(maps.Keys(s.mu.endpoints))
	s.mu.Unlock()
	for _, ep := range endpoints {
		if b, ok := ep.(rdma.Borrower); ok && b.ReadLent(dst, offset) == nil {
			return nil
		}
	}
	return rdma.ErrAccess
}

// evict signals the session's stream handler to return.
func (s *session) evict(reason string) {
	s.evictOnce.Do(func() {
		s.evictReason = reason
		close(s.evicted)
	})
}

// close closes the session's connections. Concurrent callers all block until that is done.
func (s *session) close() { s.closeOnce.Do(s.revoke) }

func (s *session) revoke() {
	s.mu.Lock()
	eps := s.mu.endpoints
	s.mu.endpoints, s.mu.closed = nil, true
	s.mu.Unlock()
	closeEndpoints(eps) // until then, the client can read this node's memory
}

// closeEndpoints closes connections in parallel, because an RDMA device can be slow to close one.
func closeEndpoints(eps map[rdma.Endpoint]struct{}) {
	var closing sync.WaitGroup
	for ep := range eps {
		closing.Go(func() { _ = ep.Close() })
	}
	closing.Wait()
}

func (s *session) isClosed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.closed
}

var errSessionClosed = rpcerr.New(kvdv1.ErrorDetail_REASON_SESSION_CLOSED,
	"session is closed or unknown; open a new session")

// sessionTable holds a node's open sessions.
type sessionTable struct {
	mu struct {
		sync.Mutex
		byID map[string]*session
		// owned counts sessions by token ID. Tokens without sessions have no entry.
		owned map[string]int
		// ended is closed and replaced whenever a session ends.
		ended chan struct{}
		// closed says when the latest session of a cache namespace with each use ended.
		closed map[use]time.Time
	}
}

func newSessionTable() *sessionTable {
	t := &sessionTable{}
	t.mu.byID = map[string]*session{}
	t.mu.owned = map[string]int{}
	t.mu.closed = map[use]time.Time{}
	t.mu.ended = make(chan struct{})
	return t
}

func (t *sessionTable) open(client string, p auth.Principal, ns *kvdv1.NamespaceInfo, dir string) (*session, error) {
	var id [16]byte
	_, _ = rand.Read(id[:]) // never fails
	s := &session{
		id:        string(id[:]),
		client:    client,
		owner:     p.Owner(),
		tokenID:   p.ID(),
		namespace: ns,
		directory: dir,
		canRead:   p.Allows(meta.RightRead, ns),
		evicted:   make(chan struct{}),
	}
	s.mu.usage.windowStart = time.Now()
	s.mu.endpoints = map[rdma.Endpoint]struct{}{}
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.mu.byID) >= maxSessions {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, time.Second,
			"node has reached its limit of %d sessions; share one client per process", maxSessions)
	}
	if s.tokenID != "" {
		if t.mu.owned[s.tokenID] >= maxSessionsPerToken {
			return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, time.Second,
				"%v has reached its limit of %d sessions on this node; share one client per process",
				p, maxSessionsPerToken)
		}
		t.mu.owned[s.tokenID]++
	}
	t.mu.byID[s.id] = s
	return s, nil
}

// close ends a session. It closes the session's connections before it removes the session from the
// table. Otherwise awaitToken could report that a token has no sessions while a client with that
// token can still read the node's memory.
func (t *sessionTable) close(s *session) {
	s.close()
	t.mu.Lock()
	if t.mu.byID[s.id] != nil && s.tokenID != "" {
		t.mu.owned[s.tokenID]--
		if t.mu.owned[s.tokenID] == 0 {
			delete(t.mu.owned, s.tokenID)
		}
	}
	delete(t.mu.byID, s.id)
	if s.namespace.GetOrigin() != "" {
		t.mu.closed[s.use()] = time.Now()
	}
	close(t.mu.ended)
	t.mu.ended = make(chan struct{})
	t.mu.Unlock()
}

// get returns an open session. If the session was opened by a caller other than p, it returns the
// same error as for a closed session.
func (t *sessionTable) get(id []byte, p auth.Principal) (*session, error) {
	t.mu.Lock()
	s := t.mu.byID[string(id)]
	t.mu.Unlock()
	if s == nil || s.owner != p.Owner() || s.isClosed() {
		return nil, errSessionClosed
	}
	return s, p.CheckTLS(s.namespace)
}

// evict signals the matching sessions to end and returns their number.
func (t *sessionTable) evict(reason string, match func(*session) bool) (n int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, s := range t.mu.byID {
		if match(s) {
			s.evict(reason)
			n++
		}
	}
	return n
}

// awaitToken blocks until the token with the given ID has no sessions or ctx is done.
func (t *sessionTable) awaitToken(ctx context.Context, tokenID string) error {
	for {
		t.mu.Lock()
		ended, left := t.mu.ended, false
		for _, s := range t.mu.byID {
			left = left || s.tokenID == tokenID
		}
		t.mu.Unlock()
		if !left {
			return nil
		}
		select {
		case <-ended:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// all returns the open sessions.
func (t *sessionTable) all() []*session {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Values(t.mu.byID))
}

func (t *sessionTable) count() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.mu.byID)
}

func (t *sessionTable) openNamespaces() (ids []uint32) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, s := range t.mu.byID {
		if s.writer.Load() && !slices.Contains(ids, s.namespace.GetId()) {
			ids = append(ids, s.namespace.GetId())
		}
	}
	return ids
}
