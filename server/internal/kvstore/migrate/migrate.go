// Package migrate brings a data directory from an older format to the newest, so that the rest of the
// server knows only that one. steps.go lists what each format has changed.
//
// # Steps
//
//  1. When a node has read its identity, [Identity] updates the cluster's spec in memory.
//  2. The node greets its peers. If they refuse its protocol, it exits, and the older kvd can still
//     use the directory.
//  3. The node rewrites its identity file in the newest format. From then on, an older kvd refuses the
//     directory.
//  4. For each format that the engine lacks, [Run] changes the state and the log of every Raft group,
//     makes those changes durable, and only then records the format.
//
// # Example
//
// A node is killed in step 4, when some of its shards have format 13 but the engine still states 12.
// At the next start, the node repeats the change to format 13, which skips what it has already done.
//
// # Invariants
//
//   - A change can be repeated, also on data that it has changed only in part.
//   - Replicas migrate at different log indexes, and must have equal states afterwards. So migrating
//     a state and then applying an entry gives the same bytes as applying the entry with the older kvd
//     and then migrating.
//   - An entry therefore keeps the meaning that it had when it was proposed. If a format changes what
//     an entry does, its step adds a field to the older entries that asks for the older behavior.
//     That includes the applied entries, which a leader may still send to a follower.
//   - A step that changes states or entries is for a format whose nodes have no protocol in common
//     with older ones, so that no unmigrated entry or snapshot can arrive afterwards. A change that
//     needs a rolling upgrade uses a new format of entries instead (see meta.Client.Upgrade).
//
// # Rejected alternatives
//
// A replica cannot apply its old log before it migrates, because a follower does not know which of its
// last entries are committed, and may get further old entries from the leader. If each old format were
// read where it is used, every reader would keep every variant, and a snapshot could mix them.
// Migrating into a new directory would need twice the disk space.
package migrate

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/storage/engine"
)

// A step changes a data directory from the previous format to its own. Any function may be nil.
type step struct {
	format uint32
	spec   func(*kvdv1.ClusterSpec)
	// shard changes the applied state of a shard.
	shard func(*engine.Group) error
	// command changes the command of a log entry, and reports whether it has done so.
	command func(*kvdv1.Command) bool
}

// Identity updates id, which was read from the data directory at path, in memory. It does nothing if
// id is nil.
func Identity(path string, id *datadir.Identity) error {
	if id == nil {
		return nil
	}
	format, err := datadir.IdentityFormat(path)
	if err != nil {
		return err
	}
	for _, s := range steps {
		if s.format > format && s.spec != nil {
			s.spec(id.Spec)
		}
	}
	return nil
}

// Run migrates the data in e, which Raft must not have opened, for a cluster with the given number of
// shards. After an error or a crash, another call finishes the work.
func Run(e *engine.Engine, shards uint32, log *slog.Logger) error {
	for _, s := range steps {
		if s.format <= e.Format() {
			continue
		}
		log.Info("migrating the data directory", "from", e.Format(), "to", s.format)
		if err := s.run(e, shards); err != nil {
			return fmt.Errorf("migrate the data directory to format %d: %w", s.format, err)
		}
	}
	return nil
}

func (s step) run(e *engine.Engine, shards uint32) error {
	// A partly received snapshot has the older format. The leader sends it again.
	for _, snapshot := range e.RecoveredIncoming() {
		if err := snapshot.Abort(); err != nil {
			return err
		}
	}
	for group := range uint64(shards) + 1 {
		if err := cmp.Or(s.changeState(e, group), s.changeLog(e, group)); err != nil {
			return fmt.Errorf("shard %d: %w", group, err)
		}
	}
	return e.SetFormat(s.format)
}

// Salvage is like Run for a scratch clone of the data directory at path. It migrates what is readable,
// and ignores damage.
func Salvage(e *engine.Engine, path string, shards uint32) error {
	stated, err := datadir.IdentityFormat(path)
	if err != nil {
		return err
	}
	format := cmp.Or(e.Format(), stated) // the engine's format file may be damaged too
	for _, s := range steps {
		if s.format <= format {
			continue
		}
		for group := range uint64(shards) + 1 {
			for _, change := range []func(*engine.Engine, uint64) error{s.changeState, s.changeLog} {
				if err := change(e, group); err != nil && !isDamage(err) {
					return fmt.Errorf("migrate shard %d to format %d: %w", group, s.format, err)
				}
			}
		}
	}
	return nil
}

func isDamage(err error) bool { return errors.Is(err, engine.ErrCorrupt) || fsutil.IsDamage(err) }

func (s step) changeState(e *engine.Engine, group uint64) error {
	if s.shard == nil || group == 0 {
		return nil
	}
	return s.shard(e.Group(group))
}
