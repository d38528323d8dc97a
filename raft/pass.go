package raft

import "sync/atomic"

// turn is the exclusive right to process a group. A goroutine adds work to the inbox and then tries
// to acquire the turn. If the turn is taken, its holder does the work, so no goroutine blocks. An
// uncontended proposal is therefore processed entirely on the caller's goroutine.
type turn struct{ state atomic.Uint32 }

const (
	turnFree uint32 = iota
	turnHeld
	turnMore // a goroutine is processing the group, and more work has arrived
)

// acquire takes the exclusive right to process the group. If another goroutine has it, acquire
// tells that goroutine that more work has arrived and returns false.
func (t *turn) acquire() bool {
	for {
		switch t.state.Load() {
		case turnFree:
			if t.state.CompareAndSwap(turnFree, turnHeld) {
				return true
			}
		case turnHeld:
			if t.state.CompareAndSwap(turnHeld, turnMore) {
				return false
			}
		default:
			return false
		}
	}
}

// release gives up the exclusive right to process the group. If more work has arrived in the
// meantime, the caller keeps that right and release returns false.
func (t *turn) release() bool {
	if t.state.CompareAndSwap(turnHeld, turnFree) {
		return true
	}
	t.state.Store(turnHeld)
	return false
}

// A pass processes a set of groups and batches their messages into one Send per node. It keeps
// other goroutines from processing those groups until the messages are sent, which preserves each
// group's message order.
type pass struct {
	h      *Host
	groups []*Group // groups that this pass has the exclusive right to process
	out    outbox
	snaps  []GroupMessage
	events []func()
	loaded int64 // log bytes read for outgoing appends; counted in backlog.loaded until sent

	wakeWriter bool
	applies    []*Group // groups to schedule on the appliers
}

func (h *Host) newPass() *pass { return &pass{h: h} }

// add adds g to the groups that p processes, unless another goroutine is already processing g.
func (p *pass) add(g *Group) {
	if g.turn.acquire() {
		p.groups = append(p.groups, g)
	}
}

// takeOver adds g to the pass. The caller must already have the exclusive right to process g.
func (p *pass) takeOver(g *Group) { p.groups = append(p.groups, g) }

// roundsPerPass limits how long a caller processes work queued by other goroutines before it hands
// the group off to a worker.
const roundsPerPass = 3

func (p *pass) run() {
	for round := 0; len(p.groups) > 0; round++ {
		for _, g := range p.groups {
			g.process(p)
		}
		p.flush()
		more := p.groups[:0]
		for _, g := range p.groups {
			if g.turn.release() {
				continue
			}
			if round >= roundsPerPass {
				p.h.count.handoffs.Add(1)
				p.h.ready.push(g) // the worker takes over the exclusive right to process g
				continue
			}
			more = append(more, g)
		}
		p.groups = more
	}
}

// flush sends the collected messages and runs the collected callbacks. No lock may be held, because
// the transport may call back into the host.
func (p *pass) flush() {
	sent := len(p.out) > 0
	for _, batch := range p.out {
		p.h.send(batch.to, batch.msgs)
	}
	clear(p.out) // the transport now owns the slices
	p.out = p.out[:0]
	if p.loaded != 0 {
		p.h.backlog.loaded.Add(-p.loaded)
		p.loaded = 0
	}
	for _, g := range p.applies {
		p.h.applies.push(g)
	}
	p.applies = p.applies[:0]
	// Wake the log writer after the appliers, because Go runs the most recently woken goroutine
	// first. The disk sync then starts early, and the appliers run while it is in progress.
	if p.wakeWriter {
		p.wakeWriter = false
		p.h.writer.wakeUp(sent)
	}
	for _, gm := range p.snaps {
		p.h.sendSnapshot(gm)
	}
	p.snaps = p.snaps[:0]
	for _, f := range p.events {
		f()
	}
	p.events = p.events[:0]
}

// outbox groups messages by destination. A slice is enough for the few nodes involved.
type outbox []nodeMessages

type nodeMessages struct {
	to   NodeID
	msgs []GroupMessage
}

func (o *outbox) add(to NodeID, gm GroupMessage) {
	for i := range *o {
		if (*o)[i].to == to {
			(*o)[i].msgs = append((*o)[i].msgs, gm)
			return
		}
	}
	*o = append(*o, nodeMessages{to, []GroupMessage{gm}})
}
