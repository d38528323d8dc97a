package salvage

import (
	"bytes"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// keysPerEviction is the number of evictable values that one command removes.
const keysPerEviction = 4096

// startSuccessor gives a shard that has been copied to the new engine the two properties that a shard
// has in any successor. Running jobs follow the recovered cluster, and rely on both:
//
//   - Its next log index is not one that the old cluster has used, although the end of the old log may
//     be lost. No new value thus gets the version of a lost one.
//   - It has no evictable values. The write that replaced such a value may be lost, or may have gone to
//     another successor, and a get must miss instead of returning the older value.
//
// The copied entries refer to one another by their indexes, so they are applied first. The applied
// index then is beyond the end of the log, as after a snapshot, and the node resets the log when it
// starts.
func startSuccessor(to *engine.Engine, group uint64, spec *kvdv1.ClusterSpec, report *Report) error {
	r := &replica{survivor: &survivor{engine: to}, group: group}
	if err := r.load(); err != nil {
		return err
	}
	replayed := false
	err := withShard(to, group, spec, func(shard *fsm.Shard) error {
		if err := r.applyLog(shard); err != nil {
			return err
		}
		replayed = true
		if _, err := shard.Apply(nil, max(r.last, meta.InitialIndex(spec, group)), r.lastTerm); err != nil {
			return err
		}
		return evictAll(shard, r.lastTerm)
	})
	// The node will fail at the same point, and never serve this shard. The others are still worth having.
	if isDamage(err) && !replayed {
		report.note("failed to load the recovered shard %d: %v", group, err)
		return nil
	}
	return err
}

// evictAll removes all evictable values from a shard, by applying commands in the given Raft term. It
// finds them by their flags, because a partly readable shard may have lost its list of them.
func evictAll(shard *fsm.Shard, term uint64) error {
	op := &kvdv1.ExpireOp{Evict: true}
	apply := func() error {
		data, err := proto.Marshal(&kvdv1.Command{Op: &kvdv1.Command_Expire{Expire: op}})
		if err != nil {
			return err
		}
		op.Keys = nil
		index := shard.AppliedIndex() + 1
		_, err = shard.Apply([]raft.Entry{{Index: index, Term: term, Data: data}}, index, term)
		return err
	}
	isDurable := func(v engine.Value) bool { return v.Flags&layout.FlagEvictable == 0 }
	skip := func(_ uint32, _ []byte, v engine.Value, _ int) bool { return isDurable(v) }
	err := shard.Store.ScanExcept(skip, func(namespace uint32, key []byte, v engine.Value) error {
		if isDurable(v) {
			return nil
		}
		op.Keys = append(op.Keys, &kvdv1.ExpireOp_Key{NamespaceId: namespace, Key: bytes.Clone(key), Version: v.Version})
		if len(op.Keys) < keysPerEviction {
			return nil
		}
		return apply()
	})
	if err != nil {
		return err
	}
	return apply()
}
