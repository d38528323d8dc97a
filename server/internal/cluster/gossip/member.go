package gossip

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// State is a peer's liveness as observed by this node.
type State uint8

// Liveness states.
const (
	// Alive means that the peer is believed to be running.
	Alive State = iota + 1
	// Suspect means that this node's probes of the peer fail, or that the peer has not yet
	// responded at its new address.
	Suspect
	// Dead means that the peer did not respond before the suspicion timeout.
	Dead
	// Left means that the peer shut down gracefully.
	Left
)

func (s State) String() string {
	switch s {
	case Alive:
		return "alive"
	case Suspect:
		return "suspect"
	case Dead:
		return "dead"
	case Left:
		return "left"
	}
	return fmt.Sprintf("State(%d)", uint8(s))
}

// Member is this node's view of a peer.
type Member struct {
	Meta
	GossipAddr netip.AddrPort
	State      State
	Since      time.Time // time of the last state change
	LastSeen   time.Time // last response to a probe from this node, or zero
}

// Event describes a change to a member. Intermediate states may be skipped, but the latest is
// always delivered.
type Event struct {
	Before Member // zero for a new member
	Member Member
}

// Moved reports whether the member's gRPC or gossip address changed.
func (e Event) Moved() bool {
	return e.Before.NodeID != 0 && (e.Before.Address != e.Member.Address || e.Before.GossipAddr != e.Member.GossipAddr)
}

// MaxMembers limits the number of known peers. Additional nodes are rejected.
const MaxMembers = 1024

// table holds the known peers and implements memberlist's delegates. Memberlist holds its lock
// while calling them, so they must not block or call back into it.
type table struct {
	cfg  Config
	self string
	wake syncutil.Signal // signals pending events

	mu struct {
		sync.Mutex
		members map[string]*Member
		dirty   []string // names of members with undelivered changes
		closed  bool
		meta    Meta // this node's metadata
		// stale is set when a peer gossips the address that this node had before a restart.
		stale bool

		refusedLabel, refusedKey, refusedMember, conflicts uint64
	}
}

var (
	_ memberlist.Delegate         = (*table)(nil)
	_ memberlist.EventDelegate    = (*table)(nil)
	_ memberlist.AliveDelegate    = (*table)(nil)
	_ memberlist.ConflictDelegate = (*table)(nil)
	_ memberlist.PingDelegate     = (*table)(nil)
)

func newTable(cfg Config) *table {
	t := &table{cfg: cfg, self: cfg.Meta.name(), wake: syncutil.NewSignal()}
	t.mu.members = map[string]*Member{}
	t.mu.meta = cfg.Meta
	return t
}

// changedLocked queues an event for the named peer, to be delivered to Config.OnEvent.
func (t *table) changedLocked(name string) {
	if !slices.Contains(t.mu.dirty, name) {
		t.mu.dirty = append(t.mu.dirty, name)
	}
	t.wake.Notify()
}

func (t *table) setStateLocked(name string, m *Member, s State) {
	if m.State != s {
		m.State, m.Since = s, t.cfg.Clock.Now()
		t.changedLocked(name)
	}
}

func addrOf(n *memberlist.Node) netip.AddrPort {
	a, _ := netip.AddrFromSlice(n.Addr)
	return netip.AddrPortFrom(a.Unmap(), n.Port)
}

// NotifyAlive decides whether to admit a peer. Messages about this node are always accepted, so
// that memberlist can refute incorrect ones.
func (t *table) NotifyAlive(n *memberlist.Node) error {
	if n.Name == t.self {
		return nil
	}
	m, err := t.admit(n)
	t.mu.Lock()
	defer t.mu.Unlock()
	have := t.mu.members[n.Name]
	switch {
	case err != nil:
	case have == nil && len(t.mu.members) >= MaxMembers:
		err = fmt.Errorf("member limit of %d reached", MaxMembers)
	case have != nil && m.BootSeq < have.BootSeq:
		// Messages from an earlier boot are normal after a peer restarts, so return without logging.
		return fmt.Errorf("stale message from boot %d, but the current one is %d", m.BootSeq, have.BootSeq)
	case have != nil && m.Leaving && m.BootSeq == have.BootSeq && have.State == Dead:
		t.setStateLocked(n.Name, have, Left) // the peer was declared dead before its leave message arrived
	}
	if err != nil {
		t.mu.refusedMember++
		t.cfg.Logger.Warn("rejected gossip member", "name", n.Name, "gossip_address", addrOf(n).String(), "err", err)
	}
	return err
}

func (t *table) admit(n *memberlist.Node) (Meta, error) {
	m, err := decodeMeta(n.Meta)
	if err != nil {
		return Meta{}, err
	}
	if m.name() != n.Name {
		return Meta{}, fmt.Errorf("member name %s does not match node ID %d and incarnation %016x",
			n.Name, m.NodeID, m.Incarnation)
	}
	return m, t.cfg.Admit(m)
}

// NotifyJoin implements memberlist.EventDelegate.
func (t *table) NotifyJoin(n *memberlist.Node) { t.update(n, true) }

// NotifyUpdate implements memberlist.EventDelegate.
func (t *table) NotifyUpdate(n *memberlist.Node) { t.update(n, false) }

// update records peer metadata that memberlist has accepted.
func (t *table) update(n *memberlist.Node, joined bool) {
	meta, err := decodeMeta(n.Meta)
	if n.Name == t.self || err != nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed {
		return
	}
	m := t.mu.members[n.Name]
	if m == nil {
		m = &Member{}
		t.mu.members[n.Name] = m
	} else if meta.BootSeq < m.BootSeq {
		return
	}
	if addr := addrOf(n); m.Meta != meta || m.GossipAddr != addr {
		m.Meta, m.GossipAddr = meta, addr
		t.changedLocked(n.Name)
	}
	if joined {
		t.setStateLocked(n.Name, m, Alive)
	}
}

// NotifyLeave marks a peer as dead or left. Memberlist does not distinguish the two, so a node sets
// Meta.Leaving before it leaves.
func (t *table) NotifyLeave(n *memberlist.Node) {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.mu.members[n.Name]
	if t.mu.closed || m == nil || addrOf(n) != m.GossipAddr {
		return // ignore failures at a peer's former address
	}
	if m.Leaving {
		t.setStateLocked(n.Name, m, Left)
	} else {
		t.setStateLocked(n.Name, m, Dead)
	}
}

// NotifyConflict is called when a known node appears at a different address. If the node has
// restarted (its boot sequence number is newer), the table switches to the new address immediately.
// Memberlist itself keeps the old address until it declares the node at that address dead.
func (t *table) NotifyConflict(existing, other *memberlist.Node) {
	meta, err := t.admit(other)
	if err != nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed {
		return
	}
	if other.Name == t.self {
		if meta.BootSeq < t.mu.meta.BootSeq {
			t.mu.stale = true
			return
		}
		t.conflictLocked(existing, other)
		return
	}
	m := t.mu.members[other.Name]
	if m == nil {
		return
	}
	switch {
	case meta.BootSeq > m.BootSeq:
		m.Meta = meta
		m.GossipAddr = addrOf(other)
		t.changedLocked(other.Name)
		t.setStateLocked(other.Name, m, Suspect)
	case meta.BootSeq == m.BootSeq && m.GossipAddr != addrOf(other):
		t.conflictLocked(existing, other)
	}
}

func (t *table) conflictLocked(existing, other *memberlist.Node) {
	t.mu.conflicts++
	t.cfg.Logger.Warn("two processes are gossiping with the same node identity; check for a copied data directory",
		"name", other.Name, "existing_address", addrOf(existing).String(), "other_address", addrOf(other).String())
}

// NotifyPingComplete implements memberlist.PingDelegate.
func (t *table) NotifyPingComplete(n *memberlist.Node, _ time.Duration, _ []byte) {
	t.recordAck(n.Name, func(m *Member) bool { return m.GossipAddr == addrOf(n) })
}

func (t *table) recordAck(name string, there func(*Member) bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.mu.members[name]
	if t.mu.closed || m == nil || !there(m) {
		return
	}
	m.LastSeen = t.cfg.Clock.Now()
	if m.State == Suspect {
		t.setStateLocked(name, m, Alive)
	}
}

// AckPayload implements memberlist.PingDelegate.
func (t *table) AckPayload() []byte { return nil }

// onLogEvent handles an event parsed from memberlist's log.
func (t *table) onLogEvent(what logEvent, of string) {
	switch what {
	case logTCPAck:
		t.recordAck(of, func(*Member) bool { return true })
		return
	case logWrongLabel:
		t.cfg.Logger.Warn("rejected gossip with a wrong or missing cluster ID", "from", of, "cluster", t.cfg.ClusterID)
	case logWrongKey:
		t.cfg.Logger.Warn("rejected gossip encrypted with a different key", "from", of, "cluster", t.cfg.ClusterID)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	switch what {
	case logWrongLabel:
		t.mu.refusedLabel++
	case logWrongKey:
		t.mu.refusedKey++
	case logSuspect:
		if m := t.mu.members[of]; m != nil && m.State == Alive && !t.mu.closed {
			t.setStateLocked(of, m, Suspect)
		}
	}
}

// NodeMeta implements memberlist.Delegate.
func (t *table) NodeMeta(int) []byte {
	t.mu.Lock()
	defer t.mu.Unlock()
	b, err := t.mu.meta.encode()
	if err != nil {
		// Metadata is validated before it is stored, so this error is a bug.
		panic(fmt.Sprintf("gossip: encode metadata: %v", err))
	}
	return b
}

// NotifyMsg implements memberlist.Delegate. kvd sends no user messages.
func (t *table) NotifyMsg([]byte) {}

// GetBroadcasts implements memberlist.Delegate.
func (t *table) GetBroadcasts(int, int) [][]byte { return nil }

// LocalState implements memberlist.Delegate.
func (t *table) LocalState(bool) []byte { return nil }

// MergeRemoteState implements memberlist.Delegate.
func (t *table) MergeRemoteState([]byte, bool) {}

// list returns all members, sorted by ID and incarnation.
func (t *table) list() []Member {
	t.mu.Lock()
	defer t.mu.Unlock()
	out := make([]Member, 0, len(t.mu.members))
	for _, m := range t.mu.members {
		out = append(out, *m)
	}
	slices.SortFunc(out, func(a, b Member) int {
		return cmp.Or(cmp.Compare(a.NodeID, b.NodeID), cmp.Compare(a.Incarnation, b.Incarnation))
	})
	return out
}

func (t *table) forget(id uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for name, m := range t.mu.members {
		if m.NodeID == id {
			delete(t.mu.members, name)
			t.changedLocked(name)
		}
	}
}

// deliver passes changes of peers to Config.OnEvent until stop is closed.
func (t *table) deliver(stop <-chan struct{}) {
	sent := map[string]Member{}
	for {
		select {
		case <-t.wake:
		case <-stop:
			return
		}
		for {
			name, now, ok := t.next()
			if !ok {
				break
			}
			before := sent[name]
			if now.NodeID == 0 { // removed by Forget
				delete(sent, name)
				continue
			}
			sent[name] = now
			t.report(before, now)
			t.cfg.OnEvent(Event{Before: before, Member: now})
		}
	}
}

func (t *table) next() (name string, m Member, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.mu.dirty) == 0 {
		return "", Member{}, false
	}
	name, t.mu.dirty = t.mu.dirty[0], t.mu.dirty[1:]
	if have := t.mu.members[name]; have != nil {
		m = *have
	}
	return name, m, true
}

// report logs a change in a peer's address or liveness.
func (t *table) report(before, now Member) {
	log := t.cfg.Logger.With("member", now.NodeID, "gossip_address", now.GossipAddr.String(), "address", now.Address)
	if e := (Event{before, now}); e.Moved() {
		log.Info("gossip peer changed address", "from", before.Address)
	}
	if before.State == now.State {
		return
	}
	level, text := slog.LevelInfo, "gossip peer is alive"
	switch now.State {
	case Suspect:
		level = slog.LevelDebug
		text = "gossip peer is not responding"
	case Dead:
		level, text = slog.LevelWarn, "gossip peer declared dead"
	case Left:
		text = "gossip peer left"
	case Alive:
		if before.State == Suspect {
			level = slog.LevelDebug
			text = "gossip peer is responding again"
		}
	}
	log.Log(context.Background(), level, text)
}
