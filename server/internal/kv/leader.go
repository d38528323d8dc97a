package kv

import (
	"cmp"
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

// ReadShard runs the read callback on a shard that this node leads. If ReadShard returns nil, the
// callback's reads were linearizable. The callback may return only storage engine errors. The
// caller is responsible for authorization.
func (s *Service) ReadShard(ctx context.Context, shard uint32, read func(*fsm.Shard) error) error {
	r, err := s.replica(shard)
	if err != nil {
		return err
	}
	term, err := readBarrier(ctx, r, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE, 0)
	if err != nil {
		return err
	}
	if err := read(r.Shard); err != nil {
		return rpcerr.FromEngine(err)
	}
	return validateRead(r, term)
}

// ProposeCache commits op in a shard that this node leads and returns its result and log index. The
// caller is responsible for authorization.
func (s *Service) ProposeCache(ctx context.Context, shard uint32, op *kvdv1.CacheOp) (fsm.CacheResult, uint64, error) {
	result, index, err := s.propose(ctx, shard, &kvdv1.Command{LeaderUnixMs: s.nowMs(), Op: &kvdv1.Command_Cache{Cache: op}})
	r, ok := result.(fsm.CacheResult)
	if !ok {
		err = cmp.Or(err, rpcerr.New(kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN,
			"shard %d: the result of the write in log entry %d is unknown", shard, index))
	}
	return r, index, err
}
