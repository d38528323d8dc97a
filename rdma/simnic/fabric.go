package simnic

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// Fabric simulates a network and its NICs. It is safe for concurrent use.
type Fabric struct {
	cfg    Config
	kick   chan struct{} // capacity 1; signaled when the earliest event changes
	quit   chan struct{}
	served chan struct{}
	once   sync.Once

	// A single lock gives all events a total order, which makes runs replayable. It is held while
	// copying, so Deregister waits for a copy in progress. Nothing blocks while holding it.
	mu struct {
		sync.Mutex
		rnd        *rand.Rand
		events     eventQueue
		seq        uint64
		lastID     uint64
		notified   uint64
		closed     bool
		targets    map[string]*target // current target of each host
		conns      map[uint64]*conn   // open connections
		endpoints  map[uint64]*endpoint
		partitions map[[2]string]bool
	}
}

// New starts a fabric.
func New(cfg Config) (*Fabric, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	f := &Fabric{
		cfg:    cfg.withDefaults(),
		kick:   make(chan struct{}, 1),
		quit:   make(chan struct{}),
		served: make(chan struct{}),
	}
	f.mu.rnd = rand.New(rand.NewPCG(cfg.Seed, 0x6b76642d6e6963))
	f.mu.targets = make(map[string]*target)
	f.mu.conns = make(map[uint64]*conn)
	f.mu.endpoints = make(map[uint64]*endpoint)
	f.mu.partitions = make(map[[2]string]bool)
	if f.cfg.Stepped {
		close(f.served)
	} else {
		go f.serve()
	}
	return f, nil
}

// Close fails all connections with rdma.ErrConnLost and stops the fabric. It is idempotent.
func (f *Fabric) Close() {
	f.mu.Lock()
	f.mu.closed = true
	for _, id := range slices.Sorted(maps.Keys(f.mu.conns)) {
		f.mu.conns[id].finishLocked(fmt.Errorf("%w: fabric closed", rdma.ErrConnLost))
	}
	for _, id := range slices.Sorted(maps.Keys(f.mu.endpoints)) {
		f.mu.endpoints[id].endLocked()
	}
	f.mu.Unlock()
	f.once.Do(func() { close(f.quit) })
	<-f.served
}

// Host returns the provider for the named host. A host can run one target at a time.
func (f *Fabric) Host(name string) rdma.Provider { return host{f, name} }

type host struct {
	f    *Fabric
	name string
}

var _ rdma.Provider = host{}

func (host) Name() string { return "simnic" }

// Partition disconnects two hosts. READs stall and close notifications are delayed until Heal.
func (f *Fabric) Partition(a, b string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mu.partitions[pair(a, b)] = true
}

// Heal reconnects two hosts, restarting stalled batches and delivering close notifications.
func (f *Fabric) Heal(a, b string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.mu.partitions, pair(a, b))
	f.reconcileLocked()
}

func pair(a, b string) [2]string { return [2]string{min(a, b), max(a, b)} }

// Freeze simulates SIGSTOP on a host's target. Its memory remains readable, but it does not accept
// connections, run timers or notice disconnects.
func (f *Fabric) Freeze(name string) { f.setFrozen(name, true) }

// Thaw resumes a frozen target.
func (f *Fabric) Thaw(name string) { f.setFrozen(name, false) }

func (f *Fabric) setFrozen(name string, frozen bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if t := f.mu.targets[name]; t != nil {
		t.frozen = frozen
		f.reconcileLocked()
	}
}

// Kill simulates SIGKILL on a host's target without notifying clients. Its memory becomes
// unreadable unless Config.Mapped is set. Call NewTarget to restart it.
func (f *Fabric) Kill(name string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	t := f.mu.targets[name]
	if t == nil {
		return
	}
	t.dead = true // set first so that closeLocked does not notify clients
	if f.cfg.Mapped {
		t.snapshotMemoryLocked()
	}
	t.closeLocked()
}

// Lose drops all connections between two hosts and notifies both sides.
func (f *Fabric) Lose(initiator, target string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(f.mu.conns)) {
		if c := f.mu.conns[id]; c.ini.host == initiator && c.t.host == target {
			c.loseLocked("injected fault")
		}
	}
}

// Suspend pauses READs at a host's target, without timeouts, until the returned function is called.
// That function is idempotent, and calls to Suspend can be nested. Suspend does nothing if the host has
// no target.
func (f *Fabric) Suspend(name string) (release func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	t := f.mu.targets[name]
	if t == nil {
		return func() {}
	}
	t.holds++
	return sync.OnceFunc(func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		t.holds--
		for _, id := range slices.Sorted(maps.Keys(f.mu.conns)) {
			if c := f.mu.conns[id]; c.t == t && c.held && t.holds == 0 {
				c.held = false
				f.scheduleLocked(&c.execute, 0)
			}
		}
	})
}

// reconcileLocked delivers delayed close notifications and resumes stalled connections.
func (f *Fabric) reconcileLocked() {
	for _, id := range slices.Sorted(maps.Keys(f.mu.conns)) {
		c := f.mu.conns[id]
		switch {
		case c.blockedLocked():
		case c.ep.ended && !c.t.dead:
			c.finishLocked(revokedError())
		case c.stalled:
			c.resumeLocked()
		}
	}
	for _, id := range slices.Sorted(maps.Keys(f.mu.endpoints)) {
		if ep := f.mu.endpoints[id]; ep.overdue || (ep.conn != nil && ep.conn.err != nil) {
			ep.notifyClosedLocked()
		}
	}
}

// drawLocked returns a random duration in r. A constant range consumes no randomness.
func (f *Fabric) drawLocked(r Range) time.Duration {
	if r.Max <= r.Min {
		return r.Min
	}
	return r.Min + time.Duration(f.mu.rnd.Int64N(int64(r.Max-r.Min)+1))
}

func (f *Fabric) oneInLocked(n int) bool { return n > 0 && f.mu.rnd.IntN(n) == 0 }

func (f *Fabric) idLocked() uint64 {
	f.mu.lastID++
	return f.mu.lastID
}

func revokedError() error { return fmt.Errorf("%w: the target ended the connection", rdma.ErrRevoked) }
