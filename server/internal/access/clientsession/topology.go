package clientsession

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// Membership is the node's view of the cluster.
type Membership interface {
	NodeID() uint64
	Spec() *kvdv1.ClusterSpec
	// Members returns the cluster's members and the version of that list, which is zero until the
	// node has heard from the meta group.
	Members() (members []*kvdv1.Member, version uint64)
}

// Replicas describes this node's replicas. kvstore.Store implements it.
type Replicas interface {
	// ReplicaStates returns the state of each replica, by shard.
	ReplicaStates() map[uint32]ReplicaState
	// LocalRoute returns a shard's leader and members as this node's replica sees them, with the
	// location in memory of a namespace's hash index. It returns nil if the node has no replica of
	// the shard.
	LocalRoute(shard, namespace uint32) *kvdv1.Route
}

// A ReplicaState holds the properties of a replica whose changes are pushed to clients.
type ReplicaState struct {
	Leader     uint64 // zero if the replica knows of none
	ServedTerm uint64 // the Raft term in which the replica serves as leader, or zero
	ConfigID   uint64
	Slot       uint32 // where clients find the replica's state in the control table
}

// Topology tracks changes to leaders, replicas and members, so that sessions can push them to
// clients before a request fails.
//
// Each change has a sequence number. A session remembers the last number it sent and then sends the
// current state of everything that has changed since. A slow client therefore receives fewer
// events, and the node queues nothing for it.
type Topology struct {
	members  Membership
	replicas Replicas
	shardMap *meta.ShardMap

	wake syncutil.Signal
	mu   struct {
		sync.Mutex
		seq        uint64 // sequence number of the latest change to a leader, replica or member
		changed    chan struct{}
		routes     map[uint32]routeState
		removed    map[uint32]uint64 // sequence number of each local replica's removal, by shard
		members    []*kvdv1.Member
		version    uint64    // of members
		membersAt  time.Time // when the latest membership change was recorded
		membersSeq uint64    // sequence number of that change
		// addressSeq is the sequence number of the latest change that did not raise the version.
		addressSeq uint64
	}
}

// routeState is the latest state of a replica. While the replica knows of no leader, Leader keeps
// its previous value.
type routeState struct {
	ReplicaState
	seq uint64 // sequence number of the change that led to this state
}

const (
	// settleInterval is the time between the repeated polls of shard leaders and cluster members
	// that follow a notification of a change. Raft sends the notification just before the change
	// becomes visible, so a single poll could miss the change. The interval also limits how often
	// clients are sent updates.
	settleInterval = 20 * time.Millisecond
	// settlePolls is how many more times the topology is polled at settleInterval after the last
	// change.
	settlePolls = 5
	// idleInterval is the polling interval for changes that come without a notification, such as an
	// address learned through gossip.
	idleInterval = time.Second
	// membersInterval is the least time between two announcements of a new member list. Each goes
	// to every session, and hundreds of hosts may join at once.
	membersInterval = time.Second
)

// NewTopology returns a Topology. The caller notifies wake whenever the topology may have changed.
func NewTopology(members Membership, replicas Replicas, shardMap *meta.ShardMap, wake syncutil.Signal) *Topology {
	t := &Topology{members: members, replicas: replicas, shardMap: shardMap, wake: wake}
	t.mu.changed = make(chan struct{})
	t.mu.routes = map[uint32]routeState{}
	t.mu.removed = map[uint32]uint64{}
	return t
}

// Run watches for changes to leaders, replicas and members until ctx is done.
func (t *Topology) Run(ctx context.Context) {
	tick := time.NewTicker(idleInterval)
	defer tick.Stop()
	for {
		select {
		case <-t.wake:
		case <-tick.C:
			t.Poll()
			continue
		case <-ctx.Done():
			return
		}
		for quiet := 0; quiet < settlePolls && ctx.Err() == nil; quiet++ {
			if t.Poll() {
				quiet = 0
			}
			syncutil.Sleep(ctx, settleInterval)
		}
	}
}

// Poll records the changes since the previous poll and wakes the sessions if there are any.
func (t *Topology) Poll() (changed bool) {
	members, version := t.members.Members()
	current := t.replicas.ReplicaStates()
	t.mu.Lock()
	defer t.mu.Unlock()
	next := t.mu.seq + 1
	for number, state := range current {
		prev, known := t.mu.routes[number]
		if state.Leader == 0 {
			// The replica knows of no leader, as during an election. Keep the previous leader, so
			// that clients are notified only once there is a new leader to contact.
			state.Leader = prev.Leader
		}
		if !known || state != prev.ReplicaState {
			changed = true
			t.mu.routes[number] = routeState{ReplicaState: state, seq: next}
			delete(t.mu.removed, number)
		}
	}
	for number := range t.mu.routes {
		if _, ok := current[number]; !ok {
			delete(t.mu.routes, number)
			t.mu.removed[number], changed = next, true
		}
	}
	same := func(a, b *kvdv1.Member) bool { return proto.Equal(a, b) }
	due := time.Since(t.mu.membersAt) >= membersInterval
	switch {
	case version == 0:
	case slices.EqualFunc(members, t.mu.members, same):
		// Clients may have this version from elsewhere, so announcing it would not make them fetch
		// a later change of an address.
		t.mu.version = version
	case due:
		if version == t.mu.version {
			t.mu.addressSeq = next
		}
		t.mu.members = members
		t.mu.version = version
		t.mu.membersAt = time.Now()
		t.mu.membersSeq = next
		changed = true
	}
	if changed {
		t.mu.seq = next
		close(t.mu.changed)
		t.mu.changed = make(chan struct{})
	}
	return changed
}

// since returns the topology changes after the given sequence number. It also returns the current
// sequence number and a channel that is closed on the next change.
func (t *Topology) since(sent uint64) (shards []uint32, members bool, current uint64, more <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if sent < t.mu.seq {
		for number, m := range t.mu.routes {
			if m.seq > sent {
				shards = append(shards, number)
			}
		}
		for number, seq := range t.mu.removed {
			if seq > sent {
				shards = append(shards, number)
			}
		}
		slices.Sort(shards)
	}
	return shards, t.mu.membersSeq > sent, t.mu.seq, t.mu.changed
}

// membersVersion returns the latest version of the list that sessions were last told of, or zero.
func (t *Topology) membersVersion() uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.mu.version
}

// membersSince describes the member list to a session that has been sent the changes up to a
// sequence number. It leaves the list out if the version is enough for the client to notice the change.
func (t *Topology) membersSince(sent uint64) (members []*kvdv1.Member, version uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.addressSeq > sent {
		return t.mu.members, t.mu.version
	}
	return nil, t.mu.version
}

// eventSince is like Topology.since, but returns the changes as an event, or nil if there are none.
func (t *Topology) eventSince(
	sent uint64, namespace uint32,
) (event *kvdv1.Topology, current uint64, more <-chan struct{}) {
	shards, members, current, more := t.since(sent)
	if len(shards) == 0 && !members {
		return nil, current, more
	}
	event = &kvdv1.Topology{}
	if members {
		event.Members, event.MembersVersion = t.membersSince(sent)
	}
	for _, number := range shards {
		if r := t.Route(number, namespace); r != nil {
			event.Routes = append(event.Routes, r)
		}
	}
	return event, current, more
}

// Route returns this node's view of a shard, or nil if the shard does not exist. If the node has a
// replica, the route includes the location of the namespace's hash index in this node's memory.
func (t *Topology) Route(number, namespace uint32) *kvdv1.Route {
	if number == 0 || number > t.members.Spec().GetShards() {
		return nil
	}
	if r := t.replicas.LocalRoute(number, namespace); r != nil {
		return r
	}
	// Without a local replica, use the shard's Raft membership as recorded in the cluster's
	// metadata.
	conf := t.shardMap.Observed(number)
	r := &kvdv1.Route{Shard: number, Voters: conf.GetVoters(), VotersOutgoing: conf.GetVotersOutgoing()}
	return r
}
