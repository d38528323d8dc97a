// Package connlimit bounds the connections of callers that have not been authenticated.
//
// Rejecting new connections at a limit would let one attacker lock out everybody else by holding
// idle connections. This package instead evicts the oldest connection of the peer that has the
// most, so a flood displaces only its own connections.
package connlimit

import (
	"container/list"
	"io"
	"net"
	"sync"
)

// Set holds a bounded number of connections. It is safe for concurrent use.
type Set struct {
	limit int

	mu      sync.Mutex
	entries list.List        // of *entry, oldest first
	byPeer  map[string]*peer // a peer is deleted with its last entry
}

type peer struct {
	name    string
	entries int
}

type entry struct {
	conn io.Closer
	peer *peer // nil once the entry is removed
}

// NewSet returns a Set that holds at most limit entries.
func NewSet(limit int) *Set { return &Set{limit: limit, byPeer: map[string]*peer{}} }

// Add adds a connection from the named peer, such as a host or a user. If the set is full, it
// closes and removes an older entry. To make requests count toward the limit too, call Add once per
// request. The caller must call the returned function to remove the entry. That function is
// idempotent and does not close conn.
func (s *Set) Add(from string, conn io.Closer) (remove func()) {
	s.mu.Lock()
	src := s.byPeer[from]
	if src == nil {
		src = &peer{name: from}
		s.byPeer[from] = src
	}
	src.entries++
	added := s.entries.PushBack(&entry{conn, src})
	var evicted io.Closer
	if s.entries.Len() > s.limit {
		evicted = s.evictLocked()
	}
	s.mu.Unlock()
	if evicted != nil {
		_ = evicted.Close() // Close may call remove, so the lock must not be held
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.removeLocked(added)
	}
}

func (s *Set) evictLocked() io.Closer {
	victim, most := s.entries.Front(), 0
	for e := victim; e != nil && most <= s.limit/2; e = e.Next() {
		if n := e.Value.(*entry).peer.entries; n > most {
			victim, most = e, n
		}
	}
	s.removeLocked(victim)
	return victim.Value.(*entry).conn
}

func (s *Set) removeLocked(element *list.Element) {
	e := element.Value.(*entry)
	if e.peer == nil {
		return
	}
	e.peer.entries--
	if e.peer.entries == 0 {
		delete(s.byPeer, e.peer.name)
	}
	e.peer = nil
	s.entries.Remove(element)
}

// Len returns the number of entries.
func (s *Set) Len() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.entries.Len()
}

// Host returns the remote host of c, for use as the peer name in Set.Add.
func Host(c net.Conn) string {
	host, _, _ := net.SplitHostPort(c.RemoteAddr().String())
	return host
}

// Listen returns a listener that keeps at most limit of l's connections open.
func Listen(l net.Listener, limit int) net.Listener { return listener{l, NewSet(limit)} }

type listener struct {
	net.Listener
	open *Set
}

func (l listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &conn{c, l.open.Add(Host(c), c)}, nil
}

type conn struct {
	net.Conn
	remove func()
}

func (c *conn) Close() error {
	c.remove()
	return c.Conn.Close()
}
