package salvage

import (
	"cmp"
	"errors"
	"math"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/engine"
)

// nodeID is the ID of the new cluster's only node.
const nodeID = 1

// writeGroup copies replica r into the new engine and makes the new node the group's only voter. If
// r is nil because no replica survived, the group starts empty.
func writeGroup(
	to *engine.Engine, group uint64, r *replica, spec *kvdv1.ClusterSpec, repairs []*kvdv1.Command,
) (err error) {
	switch {
	case r == nil:
		r = &replica{group: group, meta: engine.Meta{Applied: 1, AppliedTerm: 1}, last: 1, lastTerm: 1}
	case r.corrupt:
		err = r.copyReadable(to.Group(group))
	default:
		err = r.copyState(to)
	}
	if err != nil {
		return err
	}
	state := r.meta
	state.ConfigID = 1
	state.Conf = &raftpb.ConfState{Voters: []uint64{nodeID}}
	b := to.Group(group).NewBatch()
	if err = b.SetMeta(state); err == nil && group == 0 {
		err = meta.ResetMembers(b, spec)
	}
	if err != nil {
		b.Discard()
		return err
	}
	if err := b.Commit(); err != nil {
		return err
	}
	return r.copyLog(to, repairs)
}

func (r *replica) copyState(to *engine.Engine) error {
	tables, err := to.NewIncoming(r.group)
	if err != nil {
		return err
	}
	defer func() { _ = tables.Abort() }()
	if err := r.items(tables.Add); err != nil {
		return err
	}
	if err := tables.Finish(); err != nil {
		return err
	}
	_, err = tables.Install()
	return err
}

// copyReadable copies what can still be read of a corrupt replica's applied state. It skips damaged
// values in the value log, and ends the scan of each kind of record at its first damaged table
// block.
func (r *replica) copyReadable(to *engine.Group) error {
	from := r.engine.Group(r.group)
	commit := func(b *engine.Batch, err error) error {
		if err = cmp.Or(err, b.SetMeta(r.meta)); err != nil {
			b.Discard()
			return err
		}
		return b.Commit()
	}
	errs := []error{from.ScanExcept(func(namespace uint32, key []byte, _ engine.Value, _ int) bool {
		_, _, err := from.Get(namespace, key)
		return errors.Is(err, engine.ErrCorrupt)
	}, func(namespace uint32, key []byte, v engine.Value) error {
		b := to.NewBatch()
		return commit(b, b.Put(namespace, key, v))
	})}
	for kind := range byte(math.MaxUint8) {
		errs = append(errs, from.ScanAux(kind+1, nil, nil, func(key, value []byte) (bool, error) {
			b := to.NewBatch()
			return true, commit(b, b.PutAux(kind+1, key, value))
		}))
	}
	return cmp.Or(slices.DeleteFunc(errs, func(err error) bool { return errors.Is(err, engine.ErrCorrupt) })...)
}

// copyLog writes r's unapplied log entries to the new engine, appends the commands in repairs, and
// marks them all as committed. Entries that change the old cluster's membership are replaced by
// empty ones.
func (r *replica) copyLog(to *engine.Engine, repairs []*kvdv1.Command) error {
	commit := func(b *engine.LogBatch, err error) error {
		if err != nil {
			b.Discard()
			return err
		}
		return b.Commit(false) // closing the engine makes it durable
	}
	b := to.NewLogBatch()
	if err := commit(b, b.Reset(r.group, r.meta.Applied, r.meta.AppliedTerm)); err != nil {
		return err
	}
	for next := r.meta.Applied + 1; next <= r.last; {
		entries, err := r.engine.LogEntries(r.group, next, r.last+1, batchBytes)
		if err != nil {
			return err
		}
		entries = slices.Clone(entries)
		for i, e := range entries {
			if r.changesMembers(e) {
				entries[i] = &raftpb.Entry{Index: e.Index, Term: e.Term}
			}
		}
		b = to.NewLogBatch()
		if err := commit(b, b.Append(r.group, entries)); err != nil {
			return err
		}
		next += uint64(len(entries))
	}
	last := r.last
	for _, cmd := range repairs {
		data, err := proto.Marshal(cmd)
		if err != nil {
			return err
		}
		last++
		b = to.NewLogBatch()
		if err := commit(b, b.Append(r.group, []*raftpb.Entry{raft.ProposalEntry(last, r.lastTerm, data)})); err != nil {
			return err
		}
	}
	b = to.NewLogBatch()
	return commit(b, b.SetHardState(r.group, &raftpb.HardState{Term: &r.lastTerm, Commit: &last}))
}

// changesMembers reports whether log entry e changes the old cluster's membership or replica
// placement.
func (r *replica) changesMembers(e *raftpb.Entry) bool {
	if e.GetType() != raftpb.EntryNormal {
		return true
	}
	cmd := &kvdv1.Command{}
	return r.group == 0 && proto.Unmarshal(raft.ProposalData(e), cmd) == nil &&
		(cmd.GetNode() != nil || cmd.GetShard() != nil)
}
