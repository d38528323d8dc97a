package sim

import (
	"cmp"
	"context"
	crand "crypto/rand"
	"fmt"
	"hash"
	"hash/fnv"
	"io"
	"iter"
	"maps"
	"math/rand/v2"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

// Options configures a run. All other parameters are derived from the seed.
type Options struct {
	// Steps is the number of simulator steps during which faults are injected. The default is
	// 12000.
	Steps int
	// Trace, if set, receives a line for each event.
	Trace io.Writer
	// ValueLog stores most values in a value log with tiny segments and injects power failures
	// during its garbage collection. Otherwise all values are stored inline.
	ValueLog bool
	// Large splits most values into chunks and garbage-collects them aggressively.
	Large bool
	// Compose builds values by copying, renaming and appending. It requires Large or Writable.
	Compose bool
	// Writable is like Large, but in a writable cache namespace.
	Writable bool
	// Coordinate replaces the operations with increments of a counter, waits for it, and locks.
	Coordinate bool
	// Batches replaces the operations with batches, prefix deletes and gets.
	Batches bool
	// Damage corrupts one node's stored data instead of injecting other faults. See Result.Damage.
	Damage bool
	// Focus names a scenario to repeat instead of injecting random faults. See focuses.
	Focus string

	repair func(*sim) // replaces sim.repair in tests of the liveness check
}

// Result is the outcome of a run.
type Result struct {
	Hash       uint64 // hash of the whole trace
	History    *history.History
	Violations []string       // failures found by the simulator rather than the history checker
	Tail       []string       // last lines of the trace
	Counts     map[string]int // number of events of each kind
	Healed     int            // ticks that the cluster needed to recover after the faults ended
	Damage     *Damage        // nil unless Options.Damage is set
}

const (
	reuseDelay = 3 * time.Second // delay before freed memory is reused; outlasts cached locations
	// healBound is the time limit of the recovery phase, in ticks. It allows for clients that back
	// off for up to a second after a long partition.
	healBound = 1500
	tailLines = 60
	// gcInterval is the number of steps between garbage collections.
	gcInterval = 4000
)

// params are the run's parameters derived from the seed.
type params struct {
	nodes, actors, shards, keys int
	arenaBytes                  uint64
	logEntries                  uint64
	cacheNodes                  int // in addition to nodes
	pieceChunks                 int
	sizes                       []int // value sizes in bytes
	// ttl gives some values a TTL. It disables clock skew, which would make expiry imprecise.
	ttl     bool
	quiesce int // idle ticks before a group quiesces; see raft.Config
	// grows enables the index growth scenario.
	grows bool
	// moves enables replica moves.
	moves bool
	// mapped makes clients map node memory, as the shared memory transport does.
	mapped bool
	// hiddenElections enables the hiddenElection scenario.
	hiddenElections bool
}

// clientIDBase is above all node IDs and below all client IDs.
const clientIDBase = 100

type sim struct {
	seed          uint64
	rnd           *rand.Rand
	opt           params
	run           Options
	spec          *kvdv1.ClusterSpec
	began         time.Time
	clock         *clock.Manual // drives NICs and ticks; each process also has its own clock
	nodes         []*node
	clients       []*actor
	bucket        *bucket          // nil unless Options.Writable is set
	peers         *simnic.Fabric   // carries the READs between nodes; nil unless Options.Writable is set
	metadata      *kvdv1.Metadata  // what cache nodes last got from the servers
	fabrics       []*simnic.Fabric // of the clients, followed by peers
	outbox        outbox
	net           []*packet
	lastCall      int
	calls         []*call // RPCs with a deadline, in start order
	cuts          map[[2]int]bool
	notifications []uint64    // per client, simnic.Fabric.Notifications when the client was last idle
	inStore       bool        // onStore is running
	applying      atomic.Bool // a node is applying entries that it has not yet published
	faulty        bool        // faults are enabled
	// slowTime nearly stops time, so that an election fits between two READs or two ticks.
	slowTime       bool
	healing        bool                // the recovery phase has begun
	scripted       bool                // a scenario is running, so sim.linger must not stall nodes
	blockedClient  *actor              // client that receives no packets, or nil
	clientsBlocked bool                // no client receives packets
	held           func(*packet) bool  // selects the packets that a scenario delays; may be nil
	drivesLost     bool                // a scenario has destroyed copies that are still needed
	copyRemoved    atomic.Bool         // since the last call of checkDurable
	laggard        *laggard            // the node that the current scenario makes lag, or nil
	fresh          int                 // number of keys generated by scenarios
	bulk           int                 // counter for bulkKey
	batchOps       int                 // number of operations that batchOperation has returned
	desired        map[uint32][]uint64 // desired placement by shard, if a move was requested
	configs        map[uint32]uint64   // latest reported configuration ID by shard
	expiries       []*expiry
	keys           []string
	values         uint64
	logicalTime    int64
	ops            []*history.Op
	steps          int
	traceMu        sync.Mutex
	sum            hash.Hash64
	res            *Result
}

// Run simulates a cluster. For a given binary, the result depends only on seed and opt, provided
// that GOMAXPROCS is 1.
func Run(t *testing.T, seed uint64, opt Options) *Result {
	// A sync.Pool may hold channels from an earlier synctest bubble, which this run must not use.
	// It takes two garbage collections to empty the pools.
	runtime.GC()
	runtime.GC()
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	res := &Result{Counts: map[string]int{}}
	old := crand.Reader
	defer func() { crand.Reader = old }()
	synctest.Test(t, func(*testing.T) {
		s := newSim(seed, opt, res)
		switch {
		case opt.Damage:
			s.damageRun()
		case opt.Focus != "":
			s.focusRun(focuses[opt.Focus])
			s.heal()
		default:
			s.faults()
			s.heal()
		}
		switch {
		case len(res.Violations) > 0:
		case s.run.Writable:
			s.checkWritable()
		case opt.Compose:
			s.checkComposed()
		case opt.Batches:
			s.readDirectories()
		}
		s.close()
	})
	return res
}

// seededReader replaces crypto/rand.Reader, from which etcd/raft draws election timeouts.
type seededReader struct {
	mu sync.Mutex
	r  *rand.ChaCha8
}

func (r *seededReader) Read(p []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.r.Read(p)
}

func newSim(seed uint64, opt Options, res *Result) *sim {
	opt.Writable = opt.Writable || focuses[opt.Focus].writable
	opt.Large = opt.Large || opt.Writable
	s := &sim{
		seed:    seed,
		rnd:     rand.New(rand.NewPCG(seed, 0x6b7664)),
		run:     opt,
		res:     res,
		sum:     fnv.New64a(),
		began:   time.Now(),
		clock:   clock.NewManual(time.Now()),
		cuts:    map[[2]int]bool{},
		desired: map[uint32][]uint64{},
		configs: map[uint32]uint64{},
	}
	var key [32]byte
	for i := range 8 {
		key[i] = byte(seed >> (8 * i))
	}
	crand.Reader = &seededReader{r: rand.NewChaCha8(key)}
	s.chooseParams()
	s.spec = &kvdv1.ClusterSpec{
		Format: 1, ClusterId: fmt.Sprintf("%016x%016x", s.rnd.Uint64(), s.rnd.Uint64()), HashSeed: s.rnd.Uint64() | 1,
		Shards: uint32(s.opt.shards), Replication: 3, CreatedUnixMs: time.Now().UnixMilli(),
	}
	for i := range s.opt.nodes {
		s.spec.Nodes = append(s.spec.Nodes, &kvdv1.NodeRecord{
			NodeId: uint64(i + 1), Incarnation: s.rnd.Uint64() | 1, Address: address(i + 1),
			State: kvdv1.NodeState_NODE_STATE_ACTIVE,
		})
		s.nodes = append(s.nodes, &node{s: s, id: i + 1, mem: memfs.New(), clock: clock.NewManual(time.Now().Add(s.skew()))})
	}
	for i := range s.opt.actors {
		s.addActor(clientIDBase + 1 + i)
	}
	s.notifications = make([]uint64, len(s.clients))
	prefix := ""
	if opt.Compose {
		prefix = history.ComposedPrefix
	}
	for i := range s.opt.keys {
		s.keys = append(s.keys, fmt.Sprintf("%skey-%d", prefix, i))
	}
	if opt.Writable {
		s.bucket = newBucket(s)
		s.peers = s.newPeerFabric()
		s.fabrics = append(s.fabrics, s.peers)
	}
	for _, n := range s.nodes {
		n.start()
	}
	if opt.Writable {
		s.createWritable()
		s.addCacheNodes()
	}
	for _, a := range s.clients {
		ctx, quit := context.WithCancel(context.Background())
		a.quit = quit
		go a.run(ctx)
	}
	return s
}

// chooseParams derives the run's parameters from the seed.
func (s *sim) chooseParams() {
	o := &s.opt
	o.nodes = 3
	o.actors = 3
	o.shards = 2
	o.keys = 5
	switch r := s.rnd.IntN(12); {
	case r < 2:
		o.nodes = 4 // each shard is absent from one node
	case r < 6:
		o.nodes, o.moves = 4+s.rnd.IntN(2), true
	}
	o.arenaBytes, o.sizes = 8<<20, []int{8, 64, 200, 1000}
	if s.chance(2) {
		o.shrinkArena()
		o.keys += s.rnd.IntN(9)
	}
	o.logEntries = 1 // retain so little log that lagging replicas need a snapshot
	if s.chance(3) {
		o.logEntries = 1000
	}
	o.ttl = s.chance(3)
	o.quiesce = []int{1, 2, electionTicks, -1}[s.seed%4]
	o.mapped = s.chance(5)
	o.grows = o.arenaBytes > 1<<20 && s.chance(2)
	o.hiddenElections = s.seed%8 == 7
	if s.run.Large {
		o.sizes = []int{64, 9000, 20000}
	}
	if s.run.Writable {
		o.keys = 5
		o.sizes = []int{64, 9000, 20000, 48000}
		o.hiddenElections = false
	}
	if s.run.Batches {
		o.sizes = []int{8, batchInlineBytes}
	}
	if s.run.Compose || s.run.Writable || s.run.Coordinate || s.run.Batches {
		// Every key must be known and must last until it is deleted.
		o.ttl = false
		o.grows = false
	}
	o.specialize(s.run)
	if s.run.Writable {
		o.arenaBytes = 16 << 20 // a smaller one has no write buffer
		o.pieceChunks = []int{2, 6}[s.rnd.IntN(2)]
	}
	if s.run.Writable && s.seed%3 == 0 {
		o.cacheNodes = localWriters
		o.moves = false
	}
	if s.run.Steps == 0 {
		s.run.Steps = 12000
	}
}

func (s *sim) skew() time.Duration {
	if s.opt.ttl {
		return 0
	}
	return time.Duration(s.rnd.IntN(2000)-1000) * time.Millisecond
}

// fabricConfig draws the settings that the fabrics of clients and nodes have in common.
func (s *sim) fabricConfig() simnic.Config {
	pause := time.Duration(1+s.rnd.IntN(300)) * time.Microsecond
	return simnic.Config{
		Seed:    s.rnd.Uint64(),
		Clock:   s.clock,
		Stepped: true,
		// A fixed delay uses no randomness, so goroutines may post READs in any order.
		Delay:         simnic.Range{Min: time.Microsecond, Max: time.Microsecond},
		Gap:           simnic.Range{Max: pause},
		Return:        simnic.Range{Max: pause},
		Pause:         simnic.Range{Max: pause},
		LoseOneIn:     300,
		Timeout:       8 * time.Millisecond,
		AcceptTimeout: time.Second,
	}
}

func (s *sim) addActor(id int) {
	tear := []int{0, 1, 2, 8}[s.rnd.IntN(4)]
	cfg := s.fabricConfig()
	cfg.TearOneIn = tear
	cfg.RevokeOneIn = 400
	cfg.Mapped = s.opt.mapped
	cfg.Ended = simnic.Range{Max: maxDisconnectDelay}
	f := must(simnic.New(cfg))
	s.fabrics = append(s.fabrics, f)
	s.clients = append(s.clients, &actor{
		s:        s,
		id:       id,
		fabric:   f,
		tears:    tear > 0,
		noCache:  s.chance(3),
		clock:    clock.NewManual(time.Now().Add(s.skew())),
		work:     make(chan *history.Op),
		exited:   make(chan struct{}),
		reopen:   make(chan struct{}),
		versions: map[string]uint64{},
	})
}

// chance returns true with probability 1/n.
func (s *sim) chance(n int) bool { return s.rnd.IntN(n) == 0 }

func (s *sim) count(what string) { s.res.Counts[what]++ }

func (s *sim) violation(format string, args ...any) {
	s.res.Violations = append(s.res.Violations, fmt.Sprintf(format, args...))
	s.trace("VIOLATION: "+format, args...)
}

// trace appends a line to the trace. The goroutines that handle Get RPCs also call it, through
// onStore. They run only while the simulator goroutine is blocked, so the mutex is needed only by
// the race detector.
func (s *sim) trace(format string, args ...any) {
	s.traceMu.Lock()
	defer s.traceMu.Unlock()
	line := fmt.Sprintf("%d %s", s.steps, fmt.Sprintf(format, args...))
	_, _ = s.sum.Write([]byte(line))
	if len(s.res.Tail) >= 4*tailLines {
		s.res.Tail = slices.Delete(s.res.Tail, 0, 3*tailLines)
	}
	s.res.Tail = append(s.res.Tail, line)
	if s.run.Trace != nil {
		_, _ = fmt.Fprintln(s.run.Trace, line)
	}
}

// settle waits until all goroutines are blocked, then collects their packets and results.
func (s *sim) settle() {
	synctest.Wait()
	for {
		for _, n := range s.nodes {
			n.poll()
		}
		synctest.Wait() // a crash may have unblocked goroutines
		s.collect()
		if !slices.ContainsFunc(s.nodes, func(n *node) bool { return n.boot != nil && n.boot.dead.Load() }) {
			break
		}
	}
	s.collectResults()
	if s.copyRemoved.Swap(false) {
		s.checkDurable()
	}
	s.traceNICs()
	s.steps++
	if s.steps%gcInterval == 0 {
		runtime.GC()
	}
}

// traceNICs adds changes in the clients' NIC state to the trace, so that two runs that diverge show
// a difference as early as possible.
func (s *sim) traceNICs() {
	for i, a := range s.clients {
		at, _ := a.fabric.Next()
		is := nic{s.notifications[i], at.Sub(s.began)}
		if is == a.nic {
			continue
		}
		a.nic = is
		line := fmt.Sprintf("%d client %d: %d READs completed, next event at %v", s.steps, a.id, is.notifications, is.next)
		_, _ = s.sum.Write([]byte(line))
		if s.run.Trace != nil {
			_, _ = fmt.Fprintln(s.run.Trace, line)
		}
	}
}

// nic summarizes the progress of a client's READs.
type nic struct {
	notifications uint64        // see simnic.Fabric.Notifications
	next          time.Duration // next event, relative to the start; negative if idle
}

// collectResults records the operations that have completed.
func (s *sim) collectResults() {
	for i, a := range s.clients {
		s.notifications[i] = a.fabric.Notifications()
		if op := a.done.Swap(nil); op != nil {
			s.recordResult(a, op)
		}
	}
}

// checkClock panics if virtual time advanced outside sim.sleep. That happens when the simulator
// goroutine blocks, and it lets timers fire in an uncontrolled order.
func (s *sim) checkClock() {
	if now, want := time.Now(), s.clock.Now(); !now.Equal(want) {
		panic(fmt.Sprintf("sim: step %d unexpectedly advanced time by %v", s.steps, now.Sub(want))) // bug: a step blocked
	}
}

// collect moves newly sent packets onto the network.
func (s *sim) collect() {
	s.checkClock()
	for _, p := range s.outbox.take() {
		s.net = append(s.net, p)
		s.trace("sent: %d -> %d %s", p.from, p.to, p.label)
		if p.call == nil {
			continue
		}
		s.lastCall++
		p.call.id = s.lastCall
		if !p.call.deadline.IsZero() {
			s.calls = append(s.calls, p.call)
		}
	}
}

// recordResult adds a completed operation to the history.
func (s *sim) recordResult(a *actor, op *history.Op) {
	a.busy = nil
	s.logicalTime++
	op.Return = s.logicalTime
	if s.run.Writable {
		s.translateVersion(op)
	}
	s.ops = append(s.ops, op)
	s.mayExpire(a, op)
	s.count(string(op.Kind) + " " + string(op.Outcome))
	if op.Outcome == history.OK {
		a.versions[op.Key] = op.Version
	}
	s.trace("client %d: %s(%s) consistency %q value %d -> %s value %d version %d %s",
		a.id, op.Kind, op.Key, op.Consistency, op.Value, op.Outcome, op.Got, op.Version, op.Corruption)
	for _, w := range op.Writes {
		s.trace("client %d: ... %s(%s) value %d -> %s version %d", a.id, w.Kind, w.Key, w.Value, w.Outcome, w.Version)
	}
	if s.run.Writable && op.Kind.Stores() && op.Outcome == history.OK {
		s.checkDurable()
	}
}

// call starts op on an idle client.
func (s *sim) call(a *actor, op *history.Op) {
	if a.busy != nil {
		// bug: the client must be idle
		panic(fmt.Sprintf("sim: client %d cannot start %s(%s) while %s(%s) is in flight",
			a.id, op.Kind, op.Key, a.busy.Kind, a.busy.Key))
	}
	s.logicalTime++
	op.ID = uint64(len(s.ops) + 1)
	op.Process = a.id
	op.Client = a.host()
	op.Transport = "simnic"
	op.Call = s.logicalTime
	if s.usesTTL(op.Key) && op.Kind != history.Get && op.Kind != history.List {
		op.Kind = history.Put
	}
	if op.Kind.Stores() {
		s.values++
		op.Value = s.values
		op.Size = cmp.Or(op.Size, s.opt.sizes[s.rnd.IntN(len(s.opt.sizes))])
	}
	if op.Kind == history.Swap || op.Kind == history.Drop {
		op.Expect = a.versions[op.Key]
		if op.Expect == 0 {
			op.Kind = map[history.Kind]history.Kind{history.Swap: history.Add, history.Drop: history.Del}[op.Kind]
		}
	}
	if op.Source != "" && s.chance(2) {
		op.Expect = a.versions[op.Source]
	}
	a.ttl = 0
	if s.usesTTL(op.Key) && !s.healing && op.Kind == history.Put && !s.chance(4) {
		a.ttl = time.Duration(1+s.rnd.IntN([]int{8, 600}[s.rnd.IntN(2)])) * time.Millisecond
		// A get checks expiry when it finishes, even if the value was overwritten meanwhile. The
		// value may therefore appear to expire up to one operation timeout early.
		a.expiry = &expiry{at: time.Now().Add(a.ttl - callTimeout).Truncate(time.Millisecond)}
		s.expiries = append(s.expiries, a.expiry)
	}
	s.trace("client %d: calls %s(%s) consistency %q value %d expect %d ttl %v",
		a.id, op.Kind, op.Key, op.Consistency, op.Value, op.Expect, a.ttl)
	a.busy = op
	a.work <- op
}

func (s *sim) shardOf(key string) uint32 {
	if s.run.Writable {
		return uint32(s.queueShard())
	}
	return layout.HashKey(s.spec.HashSeed, []byte(key)).Shard(uint32(s.opt.shards))
}

// idle reports whether the client can start an operation.
func (a *actor) idle() bool { return a.dialed.Load() && a.busy == nil }

// idle returns the clients that can start an operation.
func (s *sim) idle() []*actor { return slices.Collect(s.idleInTurn()) }

// idleInTurn yields idle clients. It checks each just before yielding it, because the loop body may
// start operations on other clients through sim.linger.
func (s *sim) idleInTurn() iter.Seq[*actor] {
	return func(yield func(*actor) bool) {
		for _, a := range s.clients {
			if a.idle() && !yield(a) {
				return
			}
		}
	}
}

// onStore is called after each write by a node to memory that clients can read. It advances some
// READs so that they see partially written data.
func (s *sim) onStore(b *boot, inRecord bool) {
	if inRecord {
		// Keep sim.linger from stalling the node from here on. Publishing the control record wakes
		// RPC handlers, which would block on the locks that the node holds.
		s.applying.Store(false)
	}
	// Only the simulator's goroutine may advance READs. While a replica is being created or
	// removed, onStore may be called from another goroutine.
	if b.placing.Load() || s.inStore || b.dead.Load() {
		return
	}
	s.inStore = true
	defer func() { s.inStore = false }()
	if s.applying.Load() && !s.scripted && s.chance(16) {
		s.linger(b)
		return
	}
	for range s.rnd.IntN(3) {
		i := s.rnd.IntN(len(s.clients))
		// Skip a client whose NIC has already delivered a completion. Its goroutines may be
		// running, and racing with them would make the run nondeterministic.
		if f := s.clients[i].fabric; f.Notifications() == s.notifications[i] && f.Step() {
			s.trace("READ of client %d between two memory writes of node %d", s.clients[i].id, b.n.id)
			s.count("READ between stores")
		}
	}
}

// linger stalls a node between two writes to its exposed memory while time passes and clients issue
// READs. No RPC handler runs meanwhile, so none can block on the locks that the node holds.
func (s *sim) linger(b *boot) {
	s.trace("node %d stalls between two memory writes", b.n.id)
	s.count("lingered")
	// Let clients process the READs that completed during the node's earlier memory writes.
	synctest.Wait()
	for range s.rnd.IntN(60) {
		a := s.clients[s.rnd.IntN(len(s.clients))]
		at, ok := a.fabric.Next()
		switch left := at.Sub(s.clock.Now()); {
		case a.idle():
			s.call(a, &history.Op{Kind: history.Get, Key: s.keys[s.rnd.IntN(min(len(s.keys), 4))]})
		case ok && left < 500*time.Microsecond:
			if left > 0 {
				s.sleep(left)
			}
			a.fabric.Step()
			s.trace("READ of client %d", a.id)
		}
		synctest.Wait()
		s.collect()
		s.collectResults()
	}
}

// advance moves all clocks forward by d, failing RPCs one at a time as their deadlines pass.
func (s *sim) advance(d time.Duration) {
	s.trace("time +%v", d)
	for end := time.Now().Add(d); d > 0; d = time.Until(end) {
		c := s.nextTimeout(end)
		if c == nil {
			s.sleep(d)
			return
		}
		if left := time.Until(c.deadline); left > 0 {
			s.sleep(left)
			s.settle()
		}
		if !c.done.Load() {
			s.trace("timed out: %d -> %d %s", c.from, c.to, c.short())
			c.done.Store(true)
			c.fail(errTimeout)
			s.settle()
		}
	}
}

// nextTimeout returns the pending RPC that times out first, or nil if none does by the given time.
func (s *sim) nextTimeout(by time.Time) (first *call) {
	s.calls = slices.DeleteFunc(s.calls, func(c *call) bool { return c.done.Load() })
	for _, c := range s.calls {
		if !c.deadline.After(by) && (first == nil || c.deadline.Before(first.deadline)) {
			first = c
		}
	}
	return first
}

func (s *sim) sleep(d time.Duration) {
	time.Sleep(d)
	s.clock.Advance(d)
	for _, n := range s.nodes {
		n.clock.Advance(d)
	}
	for _, a := range s.clients {
		a.clock.Advance(d)
	}
	s.markExpired()
}

// live returns the nodes that are neither down nor paused.
func (s *sim) live() []*node {
	var list []*node
	for _, n := range s.nodes {
		if n.boot != nil && !n.frozen {
			list = append(list, n)
		}
	}
	return list
}

func pick[T any](s *sim, list []T) (x T, ok bool) {
	if len(list) == 0 {
		return x, false
	}
	return list[s.rnd.IntN(len(list))], true
}

// ticks delivers the Raft ticks that are due.
func (s *sim) ticks() {
	for _, n := range s.live() {
		if n.boot == nil || n.tick.After(s.clock.Now()) {
			continue
		}
		n.tick = s.clock.Now().Add(tickInterval)
		s.trace("node %d: tick", n.id)
		n.boot.steps.Tick()
		s.settle()
	}
}

// read advances a random fabric by one event and reports whether one was due.
func (s *sim) read() bool {
	i := s.rnd.IntN(len(s.fabrics))
	if !s.fabrics[i].Step() {
		return false
	}
	if i < len(s.clients) {
		s.trace("READ of client %d", s.clients[i].id)
	} else {
		s.trace("READ between nodes")
		s.count("READ between nodes")
	}
	return true
}

// close stops all clients and nodes and completes the result.
func (s *sim) close() {
	for _, a := range s.clients {
		if !a.dialed.Load() {
			continue
		}
		st := a.c.Stats()
		for _, g := range st.Gets {
			how := "get via READ"
			if g.Transport == kvd.TransportGRPC {
				how = "get via gRPC"
			}
			s.res.Counts[how] += int(g.Count)
		}
		s.res.Counts["write retried"] += int(st.WriteRetries)
		s.res.Counts["confirmation"] += int(st.Confirmations)
		for why, n := range st.Retries {
			s.res.Counts["retried as "+strings.ReplaceAll(why, "_", " ")] += int(n)
		}
	}
	for _, a := range s.clients {
		a.quit()
	}
	for _, a := range s.clients {
		for done := false; !done; {
			synctest.Wait()
			s.net = append(s.net, s.outbox.take()...)
			for _, p := range s.net {
				if p.lose != nil {
					p.lose()
				}
			}
			s.net = nil
			select {
			case <-a.exited:
				done = true
			default:
				time.Sleep(time.Millisecond)
			}
		}
	}
	for _, n := range s.nodes {
		if n.boot != nil {
			n.crash(true)
		}
	}
	for _, f := range s.fabrics {
		f.Close()
	}
	for _, what := range slices.Sorted(maps.Keys(s.res.Counts)) {
		s.trace("%s: %d", what, s.res.Counts[what])
	}
	s.res.Hash = s.sum.Sum64()
	s.res.Tail = s.res.Tail[max(0, len(s.res.Tail)-tailLines):]
	s.res.History = &history.History{
		Header: history.Header{Workload: "register", Nemesis: "simulated", Seed: s.seed},
		Ops:    append(s.ops, s.removals()...), End: &history.End{Call: s.logicalTime + 1},
	}
}
