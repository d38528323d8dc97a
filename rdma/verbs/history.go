package verbs

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"
)

// pathID identifies a pair of ports across connections.
type pathID struct {
	node           uint64
	client, remote portID
}

type portID struct {
	device string
	number int
}

func (p portInfo) id() portID { return portID{p.device, p.number} }

// pathState summarizes the recent attempts to use a path.
type pathState struct {
	failures int // failed attempts and lost rails since the path last worked
	// unreachable counts the attempts in which the ports could not reach each other. It stays zero
	// once the path has worked: later failures are outages, not a sign of wrong partners or GIDs.
	unreachable int
	worked      bool
	gid         int // index into portPair.gids of the addresses to try next
	updated     time.Time
}

// historyAge is how long an initiator remembers the state of a path.
const historyAge = 5 * time.Minute

// pathHistory lets a connection avoid what failed for its predecessors, which matters because
// detecting a silent rail can take longer than a whole connection attempt may.
type pathHistory struct {
	mu     sync.Mutex
	states map[pathID]pathState
	swept  time.Time
}

func (h *pathHistory) get(p pathID) pathState {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.getLocked(p)
}

func (h *pathHistory) getLocked(p pathID) pathState {
	if s := h.states[p]; !s.expired() {
		return s
	}
	return pathState{}
}

func (s pathState) expired() bool { return time.Since(s.updated) > historyAge }

func (h *pathHistory) update(p pathID, change func(*pathState)) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.states == nil {
		h.states = make(map[pathID]pathState)
	}
	if time.Since(h.swept) > historyAge {
		maps.DeleteFunc(h.states, func(_ pathID, s pathState) bool { return s.expired() })
		h.swept = time.Now()
	}
	s := h.getLocked(p)
	change(&s)
	s.updated = time.Now()
	h.states[p] = s
}

// opened records that the path works with the given GID pair.
func (h *pathHistory) opened(p pathID, gid int) {
	h.update(p, func(s *pathState) { *s = pathState{worked: true, gid: gid} })
}

// lost records that a working rail failed.
func (h *pathHistory) lost(p pathID, gid int) {
	h.update(p, func(s *pathState) { *s = pathState{worked: true, gid: gid, failures: 1} })
}

// failed records a failed attempt. unreachable is false if the network was not the cause, for
// example because the node was too busy to answer.
func (h *pathHistory) failed(p pathID, unreachable bool) {
	h.update(p, func(s *pathState) {
		s.failures++
		if unreachable && !s.worked {
			s.unreachable++
			s.gid++
		}
	})
}

// nextPair returns the index of the pair to try next, or -1. states[i] is the state of pairs[i],
// and available reports whether it may be tried now.
//
// A spare pair is eligible if one of its ports could not reach its regular partner, or if no
// regular pair is left that might work. Unless it is known to work, it still comes after every
// available regular pair, so that an outage does not leave connections on the wrong partners.
func nextPair(pairs []portPair, states []pathState, available func(i int) bool) int {
	var strandedClients, strandedNodes []int
	hopeless := true
	for i, p := range pairs {
		switch {
		case p.spare:
		case states[i].unreachable > 0:
			strandedClients = append(strandedClients, p.client)
			strandedNodes = append(strandedNodes, p.node)
		default:
			hopeless = false
		}
	}
	guess := func(i int) bool { return pairs[i].spare && !states[i].worked }
	better := func(i, j int) bool {
		return cmp.Or(trueFirst(!guess(i), !guess(j)), cmp.Compare(states[i].failures, states[j].failures)) < 0
	}
	best := -1
	for i, p := range pairs {
		stranded := slices.Contains(strandedClients, p.client) || slices.Contains(strandedNodes, p.node)
		eligible := !p.spare || stranded || hopeless
		if eligible && available(i) && (best < 0 || better(i, best)) {
			best = i
		}
	}
	return best
}

// leastFailed returns the index of the available pair with the fewest failures, or -1.
func leastFailed(states []pathState, available func(i int) bool) int {
	best := -1
	for i, s := range states {
		if available(i) && (best < 0 || s.failures < states[best].failures) {
			best = i
		}
	}
	return best
}
