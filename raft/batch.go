package raft

// Batch collects proposals for any groups of one Host. Proposals in a batch share Raft messages and
// a log write, and the caller does not need one waiting goroutine per proposal. The zero value is
// an empty batch. It is not safe for concurrent use.
type Batch struct {
	proposals []*Proposal
}

// Add adds a proposal for g. After Submit, done is called exactly once with what Group.Propose
// would return. It may run under the group's lock, so it must not block or call any method of the
// group other than Status.
func (b *Batch) Add(g *Group, done func(result any, index uint64, err error), data ...[]byte) *Proposal {
	w := g.initProposal(&Proposal{notify: done}, data)
	b.proposals = append(b.proposals, w)
	return w
}

// Submit starts the proposals in the order in which they were added, and empties the batch.
func (b *Batch) Submit() {
	if len(b.proposals) == 0 {
		return
	}
	p := b.proposals[0].g.h.newPass()
	for i, w := range b.proposals {
		w.enqueue()
		if i+1 == len(b.proposals) || b.proposals[i+1].g != w.g {
			p.add(w.g)
		}
	}
	clear(b.proposals)
	b.proposals = b.proposals[:0]
	p.run()
}
