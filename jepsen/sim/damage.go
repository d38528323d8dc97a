package sim

import (
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

// Kinds of damage.
const (
	bitFlip      = "bit flip"
	liveBitFlip  = "bit flip while running"
	truncation   = "truncation"
	rollback     = "rollback"
	liveRollback = "rollback within one start"
	// unseenRollback restores a copy that was taken just as the lagging node stopped.
	unseenRollback = "rollback that the lagging node has not seen"
	wipe           = "wipe"
	addressReuse   = "address reuse"
)

// damageKinds is the list from which a seed picks the kind of damage. Kinds are repeated to make
// them more likely.
var damageKinds = slices.Concat(
	slices.Repeat([]string{bitFlip, bitFlip, liveBitFlip, truncation, truncation}, 4),
	[]string{rollback, unseenRollback, liveRollback, wipe, addressReuse})

func damageKindOf(seed uint64) string { return damageKinds[seed%uint64(len(damageKinds))] }

// Damage describes what Options.Damage did to a node.
type Damage struct {
	Kind string
	File string // type of the damaged file, or empty if the whole directory is affected
	// Detected is the error with which the node was taken out of service, or nil.
	Detected error
	// Undetectable is set if neither the damaged nor the lagging node can know of the damage; see
	// docs/reference/integrity.md.
	Undetectable bool
	// Halted is set if a replica found that its history differs from its leader's.
	Halted bool
}

// damageRun runs the data corruption scenario, which replaces the random faults. It commits writes
// while one of three replicas is down, then damages one of the two replicas that have them and
// stops the other. If the damaged node then forms a quorum with the lagging one, acknowledged
// writes may be lost.
func (s *sim) damageRun() {
	d := &Damage{Kind: damageKindOf(s.seed)}
	s.res.Damage = d
	order := s.rnd.Perm(len(s.nodes))
	victim := s.nodes[order[0]]
	lagging := s.nodes[order[1]]
	witness := s.nodes[order[2]]
	spare := s.nodes[order[3]]
	s.settle()
	s.moveTo(victim, lagging, witness)
	s.writeAll()
	victim.crash(true)
	old := image(victim.mem, true)
	s.restart(victim) // the restart also flushes its WAL to an SSTable
	s.writeAll()
	if err := victim.boot.core.Flush(); err != nil {
		s.violation("node %d: flush: %v", victim.id, err)
	}
	s.settle()
	s.randomSteps(s.rnd.IntN(400))
	if d.Kind == liveRollback || d.Kind == unseenRollback {
		old = image(victim.mem, true)
	}
	if d.Kind == liveRollback {
		s.writeAll()
	}
	s.exchangeProgress()

	lagging.crash(false)
	s.writeAll()
	witness.crash(false)
	s.restart(lagging)
	s.damage(victim, old)
	s.tickUntil(10*electionTicks, s.serving)
	s.readAll()

	s.restart(witness)
	if d.Undetectable {
		s.tickUntil(10*electionTicks, func() bool { return d.Halted }) // until the leader reaches the witness
	}
	if b := victim.boot; b != nil {
		if err := b.core.Scrub(b.ctx); err != nil {
			victim.fail(err)
		}
	}
	if d.Detected != nil {
		if victim.boot != nil { // another cluster's node is running at the victim's address
			victim.crash(true)
			s.net = slices.DeleteFunc(s.net, func(p *packet) bool { return p.from == victim.id && p.to < directHost })
			s.healNetwork()
		}
		s.moveTo(lagging, witness, spare)
	}
	s.tickUntil(30*electionTicks, s.serving)
	s.readAll()
	if d.Detected != nil || !d.Undetectable {
		s.heal()
	}
}

// damage applies the kind of damage chosen for this run to n, and restarts n if necessary. The old
// argument is the disk image to restore for a rollback.
func (s *sim) damage(n *node, old *memfs.FS) {
	d := s.res.Damage
	wal := n.boot.disk.lastWAL()
	powerFailed := false
	if d.Kind != liveBitFlip {
		powerFailed = s.chance(2)
		n.crash(!powerFailed)
	}
	switch d.Kind {
	case rollback, liveRollback, unseenRollback:
		n.mem, d.Undetectable = old, d.Kind == unseenRollback
	case wipe:
		n.mem = memfs.New()
	case addressReuse:
		n.mem = memfs.New()
		n.opened = false
		n.foreign = proto.CloneOf(s.spec)
		n.foreign.ClusterId = strings.Repeat("f", len(s.spec.GetClusterId()))
	default:
		name, at := s.damageFile(n.mem, wal)
		d.Undetectable = powerFailed && name == wal.name && d.Kind == truncation && wal.leavesNoTrace(at)
	}
	s.recordFault(d.Kind, "node %d, %s, power failed: %v", n.id, d.File, powerFailed)
	n.damaged = true
	if n.boot == nil {
		s.restart(n)
	}
}

// damageFile flips a bit in a random file or truncates it, and returns the position. It favors the
// active WAL segment, where damage is hardest to detect.
func (s *sim) damageFile(mem *memfs.FS, wal walExtent) (name string, at int) {
	d, byType := s.res.Damage, map[string][]string{}
	listFiles(mem, "data", byType)
	kind, _ := pick(s, slices.Sorted(maps.Keys(byType)))
	name, _ = pick(s, byType[kind])
	if s.chance(6) {
		name = wal.name
	}
	d.File = fileType(name)
	b := must(fsutil.ReadFile(mem, name))
	at = s.rnd.IntN(len(b))
	if name == wal.name {
		at %= wal.synced // skip the leftover data at the end of a recycled segment
	}
	var err error
	if d.Kind == truncation {
		err = fsutil.WriteFile(mem, name, b[:at])
	} else {
		f := must(mem.OpenReadWrite(name, vfs.WriteCategoryUnspecified))
		must(f.WriteAt([]byte{b[at] ^ 1<<s.rnd.IntN(8)}, int64(at)))
		err = errors.Join(f.Sync(), f.Close())
	}
	return name, must(at, err)
}

// listFiles adds the non-empty files under dir to byType.
func listFiles(mem *memfs.FS, dir string, byType map[string][]string) {
	for _, name := range slices.Sorted(slices.Values(must(mem.List(dir)))) {
		name = path.Join(dir, name)
		if info := must(mem.Stat(name)); info.IsDir() {
			listFiles(mem, name, byType)
		} else if info.Size() > 0 {
			byType[fileType(name)] = append(byType[fileType(name)], name)
		}
	}
}

// fileType returns a path without its file number, such as "state/.sst".
func fileType(name string) string {
	isDigit := func(r rune) bool { return '0' <= r && r <= '9' }
	return strings.Join(strings.FieldsFunc(strings.TrimPrefix(name, "data/"), isDigit), "")
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(fmt.Sprintf("sim: %v", err)) // bug: memory does not fail, and the simulator's own input is valid
	}
	return v
}

// restart starts n and performs its handshakes with the running nodes.
func (s *sim) restart(n *node) {
	s.settle()
	n.start()
	s.settle()
	for _, o := range s.live() {
		for _, pair := range [][2]*node{{n, o}, {o, n}} {
			from, to := pair[0], pair[1]
			if from == to || from.boot == nil || to.boot == nil {
				continue
			}
			advance, err := to.boot.core.Admit(from.boot.core)
			if err != nil {
				s.trace("node %d rejects node %d", to.id, from.id)
				s.rejected(from, to, err)
				continue
			}
			to.boot.advance[from.boot] = advance
		}
	}
}

// exchangeProgress stands in for the stamps on Raft streams, and for the task that stores them.
func (s *sim) exchangeProgress() {
	s.settle()
	for _, n := range s.live() {
		for _, from := range s.live() {
			if advance := n.boot.advance[from.boot]; advance != nil {
				advance(from.boot.core.Progress())
			}
		}
		if err := n.boot.core.SaveProgress(); err != nil {
			s.violation("node %d: save progress: %v", n.id, err)
		}
	}
}

// rejected handles a failed handshake. If the rejected node belongs to another cluster, it keeps
// running and clients can still reach it. If its disk was rolled back, it stops.
func (s *sim) rejected(from, to *node, err error) {
	switch {
	case from.foreign != nil || to.foreign != nil:
		s.cut(from.id, to.id)
		s.res.Damage.Detected = err
	case from.damaged:
		s.res.Damage.Detected = err
		from.crash(true)
		s.settle()
	default:
		s.violation("node %d rejected node %d: %v", to.id, from.id, err)
	}
}

// fail handles an error that stops a node. The simulation fails unless the error reports injected
// damage.
func (n *node) fail(err error) {
	if d := n.s.res.Damage; d != nil && errors.Is(err, raft.ErrDiverged) {
		d.Halted = true
	}
	if !n.damaged || !server.IsDamage(err) {
		n.s.violation("node %d failed: %v", n.id, err)
	} else {
		n.s.trace("node %d detected damage", n.id)
		n.s.res.Damage.Detected = err
	}
	if n.boot != nil {
		n.crash(true)
	}
}

// tickUntil runs the cluster for at most the given number of ticks and reports whether the
// condition became true.
func (s *sim) tickUntil(ticks int, until func() bool) bool {
	for range ticks {
		s.settle()
		if until() {
			return true
		}
		if len(s.res.Violations) > 0 {
			break
		}
		s.runFor(tickInterval + time.Duration(s.rnd.IntN(1000)))
	}
	return false
}

// serving reports whether the first shard has a working leader.
func (s *sim) serving() bool {
	l := s.leader(1, nil)
	return l != nil && l.serves(1)
}

// moveTo moves the first shard to the given nodes.
func (s *sim) moveTo(a, b, c *node) {
	s.desired[1] = []uint64{uint64(a.id), uint64(b.id), uint64(c.id)}
	if !s.tickUntil(healBound, s.finishMoves) {
		s.violation("no progress: the shard has not moved to nodes %v", s.desired[1])
	}
}

// writeAll writes each key until the write is acknowledged.
func (s *sim) writeAll() {
	for _, key := range s.keys {
		size, _ := pick(s, s.opt.sizes)
		if !s.tickUntil(healBound, func() bool { return s.serving() && s.write(s.leader(1, nil), key, size) }) {
			s.violation("no progress: failed to write %s", key)
		}
	}
}

// readAll reads each key, provided that there is a leader.
func (s *sim) readAll() {
	a := s.clients[0]
	for _, key := range s.keys {
		for done := false; !done && s.serving() && s.tickUntil(healBound, a.idle); {
			op := &history.Op{Kind: history.Get, Key: key}
			s.call(a, op)
			s.settle()
			s.finish(a)
			done = !s.tickUntil(healBound, a.idle) || op.Outcome != history.Fail || s.chance(20)
		}
	}
}

// randomSteps takes n random steps.
func (s *sim) randomSteps(n int) {
	for range n {
		if len(s.res.Violations) == 0 && s.step() {
			s.settle()
		}
	}
}
