package salvage

import (
	"cmp"
	"fmt"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
)

// replayArenaBytes is the size of the arena while a shard's Raft log is replayed. It can be small,
// because no client reads values from it.
const replayArenaBytes = 8 << 20

// A replayer computes the state that a shard will have on the new node, by applying the rest of its
// log. It opens its own scratch clones of the data directories, because the replicas that were
// chosen for recovery must stay unchanged.
type replayer struct{ scratch map[string]*survivors } // by path

func (p *replayer) close() {
	for _, s := range p.scratch {
		s.close()
	}
}

// replay applies the unapplied entries of r's log to a scratch clone of r, and calls f with the
// resulting shard.
func (p *replayer) replay(r *replica, f func(*fsm.Shard) error) error {
	scratch, err := p.scratchOf(r)
	if err != nil {
		return err
	}
	return withShard(scratch.engine, r.group, r.id.Spec, func(shard *fsm.Shard) error {
		if err := r.applyLog(shard); err != nil {
			return err
		}
		return f(shard)
	})
}

// withShard calls f with a state machine that has loaded a shard's applied state from an engine.
func withShard(e *engine.Engine, group uint64, spec *kvdv1.ClusterSpec, f func(*fsm.Shard) error) error {
	memory, err := arena.New(arena.Config{
		HashSeed:   spec.GetHashSeed(),
		BootID:     1,
		Shards:     spec.GetShards(),
		Slots:      8,
		LimitBytes: replayArenaBytes,
	})
	if err != nil {
		return err
	}
	defer memory.Close()
	record, err := memory.NewRecord(group, 1, 1)
	if err != nil {
		return err
	}
	shard := fsm.NewShard(fsm.ShardConfig{
		Number:    uint32(group),
		HashSeed:  spec.GetHashSeed(),
		NumShards: spec.GetShards(),
		Store:     e.Group(group),
		Arena:     memory,
		Record:    record,
	})
	if _, err = shard.Open(); err == nil {
		err = f(shard)
	}
	return cmp.Or(err, shard.Close())
}

// applyLog applies the unapplied entries of r's log to a shard.
func (r *replica) applyLog(shard *fsm.Shard) error {
	return r.unapplied(func(e raft.Entry) error {
		_, err := shard.Apply([]raft.Entry{e}, e.Index, e.Term)
		return err
	})
}

func (p *replayer) scratchOf(r *replica) (*survivor, error) {
	if p.scratch == nil {
		p.scratch = map[string]*survivors{}
	}
	s := p.scratch[r.path]
	if s == nil {
		s = &survivors{}
		p.scratch[r.path] = s
	}
	if len(s.all) == 0 {
		if err := s.add(r.path, &Report{}); err != nil {
			return nil, err
		}
	}
	return s.all[0], nil
}

// unapplied calls f for each proposal in r's log that follows its applied state.
func (r *replica) unapplied(f func(raft.Entry) error) error {
	for next := r.meta.Applied + 1; next <= r.last; {
		entries, err := r.engine.LogEntries(r.group, next, r.last+1, batchBytes)
		if err != nil {
			return err
		}
		for _, e := range entries {
			data := raft.ProposalData(e)
			if len(data) == 0 {
				continue
			}
			if err := f(raft.Entry{Index: e.GetIndex(), Term: e.GetTerm(), Data: data}); err != nil {
				return err
			}
		}
		next += uint64(len(entries))
	}
	return nil
}

// unappliedCommands calls f for each command in r's log that follows its applied state. It skips
// entries that cannot be decoded.
func (r *replica) unappliedCommands(f func(*kvdv1.Command)) error {
	return r.unapplied(func(e raft.Entry) error {
		if cmd := new(kvdv1.Command); proto.Unmarshal(e.Data, cmd) == nil {
			f(cmd)
		}
		return nil
	})
}

// mayHavePieces reports whether r's applied state or Raft log mentions a piece.
func (r *replica) mayHavePieces() (bool, error) {
	found, err := fsm.HasPieces(r.engine.Group(r.group))
	if found || err != nil {
		return found, err
	}
	err = r.unappliedCommands(func(cmd *kvdv1.Command) { found = found || cmd.GetPiece() != nil })
	return found, err
}

// namespaceName looks up the name of a namespace in r, which must be a replica of the meta group.
// If the name is unknown, it returns a phrase with the ID.
func (r *replica) namespaceName(id uint32) string {
	if name := meta.StoredName(r.engine.Group(r.group), id); name != "" {
		return name
	}
	return fmt.Sprintf("with ID %d", id)
}
