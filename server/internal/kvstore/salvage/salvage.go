// Package salvage builds a new single-node cluster from the data directories of a cluster that has
// lost its quorum. It implements "kvd recover".
//
// Once a majority of a group's voters is gone for good, Raft can neither commit nor change its
// members. The surviving replicas still have most or all of the data. Recovery keeps as much of it
// as possible, and says which shards may have lost acknowledged writes. It runs offline, and the
// operator then adds nodes to the new cluster.
//
// The large values of writable namespaces are stored outside the Raft log. A piece is up to 64
// consecutive chunks of such a value, and a copy is one node's file of a piece. A copy is sealed
// once it is completely written.
//
// # Steps
//
// [Run] does the following. A dry run stops after step 3.
//
//  1. It opens a scratch clone of each directory (survivors.open), including damaged ones, and
//     migrates the clone to the newest format.
//  2. For each Raft group, it picks the readable replica that would win an election (choose). The
//     group is complete if every majority of its voters includes a survivor with an intact log, and
//     uncertain otherwise. If all replicas are corrupt, the readable keys of the newest are used.
//     If there is none, the shard starts empty. The meta group, which has the namespaces and
//     tokens, must be readable.
//  3. It finds one intact copy of each piece, and lists the queued writes that lack one
//     (planPieces).
//  4. It prepares log entries that repair what spans shards. They add the references between large
//     values that were lost (restoreReferences), move the pieces to the new node, and record that
//     upload queues may be incomplete (lossCommand).
//  5. It writes each group's state, its remaining log and those entries to the new directory, with
//     the new node as the only voter (writeGroup).
//  6. It applies each shard's log, removes the values of namespaces that evict, and moves on to log
//     indexes that the old cluster has not used (startSuccessor). The node applies the meta group's
//     log when it starts.
//
// # Example
//
// Two of three nodes are destroyed. The survivor's log of a shard ends at entry 105, and it knows
// that entry 100 is committed. Entries 101 to 105 may have been acknowledged, so they are kept. The
// other two nodes may also have committed entry 106 without the survivor, so the shard is reported
// as uncertain. With any two of the directories, it would be complete.
//
// # Invariants
//
//   - The data in the old directories is never modified, so a failed recovery can be repeated,
//     perhaps with more directories.
//   - A chosen replica's whole log counts as committed, because any entry may have been
//     acknowledged. Writes that were never acknowledged may thus take effect.
//   - The new cluster has a new ID, so nodes and clients of the old one cannot mix with it.
//   - The identity file is written last, so no node can start on an incomplete directory.
//
// A recovered upload queue can be older than the origin. A change that creates an object is then
// repeated even if the object has been deleted since.
//
// Forcing a smaller configuration on the survivors in place would avoid copying the data. But a
// node that was believed lost could return and form a second quorum of the same cluster.
package salvage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/storage/engine"
)

// Report describes a recovery. It groups the shards by how much of their data was recovered. Shard
// 0 is the meta group.
type Report struct {
	ClusterID string   // ID of the new cluster; empty for a dry run
	Notes     []string // one line for each directory and each problem

	Complete  []uint32 // every acknowledged write is present
	Uncertain []uint32 // a quorum may have acknowledged writes that no surviving replica has
	Partial   []uint32 // only the readable keys of a corrupt replica are present
	Lost      []uint32 // shards left empty because no replica survived

	LostValues []LostValue // in the order of their writes
}

// Incomplete returns the shards that may lack acknowledged writes.
func (r *Report) Incomplete() []uint32 { return slices.Concat(r.Uncertain, r.Partial, r.Lost) }

func (r *Report) note(format string, args ...any) {
	r.Notes = append(r.Notes, fmt.Sprintf(format, args...))
}

// Run builds a new data directory from the surviving data and write directories in dirs. The
// destination, named by "into", must be empty or absent. If no destination is given, Run only
// reports what it would recover.
func Run(ctx context.Context, dirs []string, into string) (_ *Report, err error) {
	entries, err := os.ReadDir(into)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("%w: %w", datadir.ErrInvalid, err)
	}
	if slices.ContainsFunc(entries, func(e os.DirEntry) bool { return e.Name() != "lost+found" }) {
		return nil, fmt.Errorf("%w: %s is not empty; recover into a new directory", datadir.ErrInvalid, into)
	}
	report := &Report{}
	var from survivors
	defer from.close()
	if err := from.open(dirs, report); err != nil {
		return nil, err
	}
	old := from.all[0].id.Spec
	chosen := make([]*replica, old.GetShards()+1)
	for group := range old.GetShards() + 1 {
		replicas, err := from.replicas(group, report)
		if err != nil {
			return nil, err
		}
		chosen[group], err = choose(group, replicas, report)
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return nil, err
		}
	}
	if chosen[0] == nil || chosen[0].corrupt {
		return nil, fmt.Errorf("%w: no directory has a readable copy of the namespaces and tokens (%s); restore a backup",
			datadir.ErrInvalid, strings.Join(report.Notes, "; "))
	}
	pieces, err := planPieces(ctx, dirs, chosen, report)
	if err != nil {
		return nil, err
	}
	if into == "" {
		return report, nil
	}
	repairs, err := restoreReferences(chosen, report.Complete)
	if err != nil {
		return nil, err
	}
	if incomplete := report.Incomplete(); len(incomplete) > 0 {
		repairs[0] = append(repairs[0], lossCommand(old, incomplete))
	}
	for shard, commands := range pieces.commands {
		repairs[shard] = append(repairs[shard], commands...)
	}
	spec := recoveredSpec(old)
	if err := write(ctx, into, spec, chosen, repairs, pieces, report); err != nil {
		return nil, fmt.Errorf("write the recovered data to %s: %w; empty that directory before trying again", into, err)
	}
	report.ClusterID = spec.GetClusterId()
	return report, nil
}

// lossCommand returns the command that records, in the cluster's metadata, that the given shards
// may have lost writes. Without it, writes that were lost while queued for upload to an origin
// would look as if they had been uploaded. The command is appended to the metadata's Raft log, so
// that it also covers namespaces that are created by entries which have yet to be applied.
func lossCommand(spec *kvdv1.ClusterSpec, shards []uint32) *kvdv1.Command {
	loss := &kvdv1.ShardLoss{
		Shards:     shards,
		Cause:      "a recovery from quorum loss",
		HashSeed:   spec.GetHashSeed(),
		ShardCount: spec.GetShards(),
	}
	return &kvdv1.Command{Op: &kvdv1.Command_Namespace{Namespace: &kvdv1.NamespaceOp{ShardLoss: loss}}}
}

// choose returns the replica to recover a group from, or nil, and adds the outcome to the report.
func choose(group uint32, replicas []*replica, report *Report) (*replica, error) {
	if len(replicas) == 0 {
		report.Lost = append(report.Lost, group)
		return nil, nil
	}
	slices.SortStableFunc(replicas, newestFirst)
	for _, r := range replicas {
		switch err := r.items(func(_, _ []byte) error { return nil }); {
		case isDamage(err):
			report.note("%s: failed to read the data of shard %d: %v", r.path, group, err)
			r.corrupt = true
			continue
		case err != nil:
			return nil, fmt.Errorf("read shard %d from %s: %w", group, r.path, err)
		}
		if newestFirst(r, replicas[0]) == 0 && !r.reconfiguring && inEveryQuorum(replicas, r.meta.Conf.GetVoters()) {
			report.Complete = append(report.Complete, group)
		} else {
			report.Uncertain = append(report.Uncertain, group)
		}
		return r, nil
	}
	report.Partial = append(report.Partial, group)
	return replicas[0], nil
}

// newestFirst orders replicas by how up to date their logs are, as a Raft election does: by last
// term, then by last index.
func newestFirst(a, b *replica) int {
	return cmp.Or(cmp.Compare(b.lastTerm, a.lastTerm), cmp.Compare(b.last, a.last))
}

// inEveryQuorum reports whether each majority of voters includes a surviving replica with an intact
// log. If so, every acknowledged write is in one of the replicas.
func inEveryQuorum(replicas []*replica, voters []uint64) bool {
	missing := slices.DeleteFunc(slices.Clone(voters), func(id uint64) bool {
		return slices.ContainsFunc(replicas, func(r *replica) bool { return r.id.NodeID == id && !r.damaged })
	})
	return len(missing) <= len(voters)/2
}

// recoveredSpec returns the spec of a one-node cluster that maps keys to the same shards as the old
// cluster.
func recoveredSpec(old *kvdv1.ClusterSpec) *kvdv1.ClusterSpec {
	cfg := membership.Config{
		Shards: old.GetShards(), Replication: max(old.GetReplication(), old.GetTargetReplication()), Clock: clock.System,
	}
	// The address is a placeholder. The recovered node replaces it with its real one when it
	// starts.
	m := membership.NewSpec(cfg, []*kvdv1.NodeRecord{{Incarnation: membership.RandomID(), Address: "127.0.0.1:0"}})
	m.HashSeed = old.GetHashSeed()
	m.Generation = old.GetGeneration() + 1
	m.RecoveredFrom = old.GetClusterId()
	return m
}

// write creates the new data directory. It writes the identity file last, so that no node can start
// on an incomplete directory.
func write(
	ctx context.Context, path string, spec *kvdv1.ClusterSpec, chosen []*replica, repairs map[uint32][]*kvdv1.Command,
	pieces *pieceImport, report *Report,
) error {
	dir, err := datadir.Open(path)
	if err != nil {
		return err
	}
	defer func() { _ = dir.Close() }()
	e, err := engine.Open(engineConfig(path))
	if err != nil {
		return err
	}
	for group, r := range chosen {
		err := writeGroup(e, uint64(group), r, spec, repairs[uint32(group)])
		if err == nil && group != 0 {
			err = startSuccessor(e, uint64(group), spec, report)
		}
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return errors.Join(fmt.Errorf("copy shard %d: %w", group, err), e.Close())
		}
	}
	if err := e.Close(); err != nil {
		return err
	}
	if err := pieces.install(ctx, path, spec.GetClusterId()); err != nil {
		return fmt.Errorf("copy the pieces: %w", err)
	}
	return dir.SaveIdentity(&datadir.Identity{Spec: spec, NodeID: nodeID, Opened: true})
}

func engineConfig(dir string) engine.Config {
	return engine.Config{Dir: dir, DisableWALPrefill: true, Logger: slog.New(slog.DiscardHandler)}
}
