package sim

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

const (
	tickInterval  = 4 * time.Millisecond
	electionTicks = 3
)

// node is a simulated server. Its disk persists across restarts.
type node struct {
	s     *sim
	id    int
	role  kvdv1.Role
	mem   *memfs.FS
	clock *clock.Manual
	boot  *boot // the current process; nil while the node is down
	// opened is true once the node has started successfully and initialized its log and state
	// stores.
	opened bool
	tick   time.Time // time of the next Raft tick
	// applyAfter is the first simulator step at which the node may apply entries again.
	applyAfter int
	// frozen is true while the process is paused. Its memory remains readable.
	frozen bool
	// damaged is true once the simulator has damaged the node's data (see Options.Damage).
	damaged bool
	// foreign is set if a node of another cluster has taken over this node's address. It is that
	// cluster's spec.
	foreign *kvdv1.ClusterSpec
}

// boot is one run of a node's process, from start to crash.
type boot struct {
	n           *node
	core        *server.Core
	steps       raft.Steps
	disk        *disk
	service     *service
	ctx         context.Context
	cancel      context.CancelFunc
	dead        atomic.Bool                     // the process has crashed; its output is discarded
	advance     map[*boot]func(progress uint64) // of the processes that were admitted; see sim.restart
	reading     bool                            // a read RPC is in flight; see isRead
	doneReading atomic.Bool
	moving      []atomic.Bool // per shard, whether a reconciler step is running
	tasks       sync.Map      // the names of the tasks that are running; see sim.startTask
	placing     atomic.Bool   // a replica is being created or removed; see node.move
}

func (n *node) host() string { return fmt.Sprintf("n%d", n.id) }

func (n *node) isCache() bool { return n.role == kvdv1.Role_ROLE_CACHE }

// status returns that of the node's replica of shard, or the zero value if it is down or has none.
func (n *node) status(shard raft.GroupID) raft.Status {
	if n.boot == nil {
		return raft.Status{}
	}
	g := n.boot.core.Host().Group(shard)
	if g == nil {
		return raft.Status{}
	}
	return g.Status()
}

func (s *sim) node(id int) *node { return s.nodes[id-1] }

func address(id int) string { return fmt.Sprintf("n%d:1", id) }

// nodeOf returns the node ID in addr, or 0 if addr is invalid.
func nodeOf(addr string) (id int) {
	if _, err := fmt.Sscanf(addr, "n%d:1", &id); err != nil {
		return 0
	}
	return id
}

// provider gives a client's simulated RDMA network (fabric) a unique transport name. Each client
// has its own fabric so that its random choices do not depend on other clients.
type provider struct {
	rdma.Provider
	name string
}

func (p provider) Name() string { return p.name }

// start boots the node from its disk.
func (n *node) start() {
	s := n.s
	b := &boot{n: n, service: newService(), advance: map[*boot]func(uint64){}, moving: make([]atomic.Bool, s.opt.shards+1)}
	b.ctx, b.cancel = context.WithCancel(context.Background())
	b.disk = newDisk(n.mem, b)
	cfg := server.CoreConfig{
		NodeID: uint64(n.id),
		Config: server.Config{
			DataDir:          "data",
			ListenAddr:       address(n.id),
			FS:               b.disk,
			Clock:            n.clock,
			Logger:           slog.New(slog.DiscardHandler),
			ArenaBytes:       s.opt.arenaBytes,
			MaxRegionBytes:   4 << 20,
			CacheBytes:       1 << 20,
			MinFreeDisk:      1,
			MemoryReuseDelay: reuseDelay,
			TickInterval:     tickInterval,
			ElectionTicks:    electionTicks,
			QuiesceTicks:     s.opt.quiesce,
			LogRetainEntries: s.opt.logEntries,
			LogRetainBytes:   1 << 20,
			LockTTL:          lockTTL,
			Role:             n.role,
			HostID:           n.host(),
		},
		Spec:          cmp.Or(n.foreign, s.spec),
		Reopened:      n.opened,
		BootID:        s.rnd.Uint64() | 1,
		Seed:          s.rnd.Uint64() | 1,
		Send:          func(to raft.NodeID, msgs []raft.GroupMessage) { n.sendRaft(b, to, msgs) },
		SendHeartbeat: func(to raft.NodeID, hb raft.NodeHeartbeat) { n.sendHeartbeat(b, to, hb) },
		OnStore:       func(inRecord bool) { s.onStore(b, inRecord) },
		Dial: func(to raft.NodeID) (grpc.ClientConnInterface, error) {
			return wire{s: s, from: n.id, to: int(to)}, nil
		},
	}
	cfg.MinPayloadBytes = 1 << 30
	if s.run.ValueLog {
		cfg.MinPayloadBytes, cfg.SegmentBytes = 64, 4<<10
	}
	if s.run.Batches {
		cfg.MaxInlineBytes = batchInlineBytes
	}
	if s.run.Large {
		cfg.MaxInlineBytes = largeChunkSize
		cfg.ChunkGrace = largeGrace
	}
	for _, c := range s.clients {
		cfg.Providers = append(cfg.Providers, provider{targetOnly{c.fabric.Host(n.host())}, c.transport()})
	}
	if s.run.Writable {
		s.configureWritable(b, &cfg)
	}
	var err error
	b.core, err = server.OpenCore(cfg)
	if err != nil {
		n.fail(err)
		return
	}
	if n.isCache() {
		b.core.InstallMetadata(s.metadata)
	}
	b.core.Register(b.service)
	b.steps = b.core.Host().Steps()
	n.boot = b
	n.opened = n.opened || !b.dead.Load()
	n.tick = s.clock.Now().Add(tickInterval)
}

// await blocks a goroutine of the process until the simulator chooses the event with the given label.
func (b *boot) await(ctx context.Context, label string) error {
	chosen := make(chan struct{})
	// How far a goroutine gets while its process crashes depends on the scheduler, and must leave no event.
	if !b.dead.Load() {
		b.n.s.outbox.post(&packet{from: b.n.id, to: b.n.id, label: label, local: true, arrive: func() { close(chosen) }})
	}
	select {
	case <-chosen:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// crash kills the process. Unsynced data is lost unless keep is true.
func (n *node) crash(keep bool) {
	b := n.boot
	left := b.disk.failed()
	if left == nil {
		left = image(n.mem, keep)
	}
	st := b.core.Host().Stats()
	n.s.res.Counts["snapshot installed"] += int(st.SnapshotsInstalled)
	n.s.res.Counts["woken"] += int(st.Wakes)
	n.s.res.Counts["evicted"] += int(b.core.Evictions())
	b.dead.Store(true)
	n.boot, n.frozen = nil, false
	for _, f := range n.s.fabrics {
		f.Kill(n.host())
	}
	if n.s.peers != nil { // Close would wait for the node's own READs
		for _, other := range n.s.nodes {
			n.s.peers.Lose(n.host(), other.host())
		}
	}
	b.cancel()
	synctest.Wait() // canceled calls may still use the arena, which Close unmaps
	if err := b.core.Close(); err != nil {
		n.s.trace("closing node %d: %v", n.id, err)
	}
	n.mem = left
}

// work runs one step of the node's Raft host and reports whether there was anything to do.
func (n *node) work() bool {
	s := n.s
	st := n.boot.steps
	// Try the step functions below starting from a random one. In production, they run on separate
	// goroutines in any order.
	kinds := []struct {
		name string
		step func() bool
	}{{"write", st.Write}, {"apply", st.Apply}, {"work", st.Work}, {"late", st.SendDeferred}, {"truncate", st.Truncate}}
	at := s.rnd.IntN(len(kinds))
	for i := range kinds {
		k := kinds[(at+i)%len(kinds)]
		if (k.name == "late" && !s.chance(4)) ||
			(k.name == "apply" && (s.faulty || s.run.Focus != "") && s.steps < n.applyAfter) {
			continue
		}
		s.applying.Store(k.name == "apply")
		did := k.step()
		s.applying.Store(false)
		if did {
			s.trace("node %d: %s", n.id, k.name)
			return true
		}
	}
	return false
}

// poll handles the effects of the last step: a completed read, a power failure or a fatal error.
func (n *node) poll() {
	b := n.boot
	if b == nil {
		return
	}
	if b.doneReading.Swap(false) {
		b.reading = false
	}
	if b.dead.Load() {
		n.s.trace("node %d: power failed", n.id)
		n.s.count("power failure")
		n.crash(false)
		return
	}
	select {
	case err := <-b.core.Fatal():
		n.fail(cmp.Or(b.core.Damage(), err))
	default:
		if err := b.core.Damage(); err != nil {
			n.fail(err)
		}
	}
}
