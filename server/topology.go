package server

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Topology tracks changes to leaders, replicas and members, so that sessions can push them to
// clients before a request fails.
//
// Each change has a sequence number. A session remembers the last number it sent and then sends the
// current state of everything that has changed since. A slow client therefore receives fewer
// events, and the node queues nothing for it.
type topology struct {
	wake chan struct{} // capacity 1
	mu   struct {
		sync.Mutex
		seq     uint64 // sequence number of the latest change
		changed chan struct{}
		routes  map[uint32]routeState
		gone    map[uint32]uint64 // sequence number of each local replica's removal, by shard
		members []*kvdv1.Member
		said    uint64 // sequence number of the latest membership change
	}
}

// routeState holds the properties of a replica whose changes are pushed to clients.
type routeState struct {
	seq      uint64
	leader   uint64 // last known leader
	served   uint64
	configID uint64
	slot     uint32
}

const (
	// settleInterval is the polling interval after a notification. One poll is not enough, because
	// Raft calls its hooks just before a change becomes visible. The interval also limits the rate
	// of events.
	settleInterval = 20 * time.Millisecond
	// settlePolls is the number of polls after the last change.
	settlePolls = 5
	// idleInterval is the polling interval for changes that come without a notification, such as an
	// address learned through gossip.
	idleInterval = time.Second
)

func newTopology() *topology {
	t := &topology{wake: make(chan struct{}, 1)}
	t.mu.changed, t.mu.routes, t.mu.gone = make(chan struct{}), map[uint32]routeState{}, map[uint32]uint64{}
	return t
}

// Notify signals that the topology may have changed. It does not block.
func (t *topology) stir() {
	select {
	case t.wake <- struct{}{}:
	default:
	}
}

// Run detects changes until ctx is done.
func (n *Node) watchTopology(ctx context.Context) {
	t := n.topology
	tick := time.NewTicker(idleInterval)
	defer tick.Stop()
	for {
		select {
		case <-t.wake:
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		for quiet := 0; quiet < settlePolls && ctx.Err() == nil; quiet++ {
			if n.lookAtTopology() {
				quiet = 0
			}
			pause(ctx, settleInterval)
		}
	}
}

// poll records the changes since the previous poll and wakes the sessions if there are any.
func (n *Node) lookAtTopology() (changed bool) {
	members, version := n.memberList()
	now := map[uint32]routeState{}
	for _, sh := range n.localShards() {
		st := sh.Raft.Status()
		now[sh.Number] = routeState{leader: uint64(st.Leader), served: sh.ServedTerm(), configID: st.ConfigID, slot: sh.Record.Slot()}
	}
	t := n.topology
	t.mu.Lock()
	defer t.mu.Unlock()
	next := t.mu.seq + 1
	for number, m := range now {
		have, known := t.mu.routes[number]
		if m.leader == 0 {
			m.leader = have.leader // clients cannot act on the absence of a leader
		}
		if m.seq = have.seq; !known || m != have {
			m.seq, changed = next, true
			t.mu.routes[number] = m
			delete(t.mu.gone, number)
		}
	}
	for number := range t.mu.routes {
		if _, here := now[number]; !here {
			delete(t.mu.routes, number)
			t.mu.gone[number], changed = next, true
		}
	}
	same := func(a, b *kvdv1.Member) bool { return proto.Equal(a, b) }
	if version != 0 && !slices.EqualFunc(members, t.mu.members, same) {
		t.mu.members, t.mu.said, changed = members, next, true
	}
	if changed {
		t.mu.seq = next
		close(t.mu.changed)
		t.mu.changed = make(chan struct{})
	}
	return changed
}

// since returns the changes after sequence number sent, the current sequence number, and a channel
// that is closed on the next change.
func (t *topology) since(told uint64) (shards []uint32, members bool, now uint64, more <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if told < t.mu.seq {
		for number, m := range t.mu.routes {
			if m.seq > told {
				shards = append(shards, number)
			}
		}
		for number, seq := range t.mu.gone {
			if seq > told {
				shards = append(shards, number)
			}
		}
		slices.Sort(shards)
	}
	return shards, t.mu.said > told, t.mu.seq, t.mu.changed
}

// eventSince is like since, but returns the changes as an event, or nil if there are none.
func (n *Node) topologySince(told uint64, namespace uint32) (event *kvdv1.Topology, now uint64, more <-chan struct{}) {
	shards, members, now, more := n.topology.since(told)
	if len(shards) == 0 && !members {
		return nil, now, more
	}
	event = &kvdv1.Topology{}
	if members {
		event.Members, event.MembersVersion = n.memberList()
	}
	for _, number := range shards {
		if r := n.route(number, namespace); r != nil {
			event.Routes = append(event.Routes, r)
		}
	}
	return event, now, more
}

// serve blocks until the session ends. If subscribed is set, it streams the topology changes after
// sequence number sent. It returns the node's reason for ending the session, or "" if the stream
// ended first.
func (n *Node) serveSession(s *session, wanted bool, told uint64, stream kvdv1.Access_OpenSessionServer) string {
	ended := stream.Context().Done()
	if wanted {
		// A client that stops reading blocks Send. That must not delay revoking its access.
		over := make(chan struct{})
		defer close(over)
		n.life.Go(func(context.Context) {
			select {
			case <-s.evicted:
				n.sessions.close(s)
			case <-ended:
				n.sessions.close(s)
			case <-over:
			}
		})
	}
	for {
		var more <-chan struct{}
		if wanted {
			var event *kvdv1.Topology
			if event, told, more = n.topologySince(told, s.namespace.GetId()); event != nil {
				if stream.Send(&kvdv1.SessionEvent{Event: &kvdv1.SessionEvent_Topology{Topology: event}}) != nil {
					return ""
				}
			}
		}
		select {
		case <-ended: // the client left, or its token is no longer valid
			return ""
		case <-s.evicted:
			return s.evictReason
		case <-n.life.Stopping():
			return "the node is shutting down"
		case <-more:
		}
	}
}
