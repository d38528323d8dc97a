package kv

import (
	"context"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// getManyMaxBytes is the size at which the response to GetMany takes no further values.
const getManyMaxBytes = 4 << 20

// GetMany is like Get for several keys. The keys of a shard share one read barrier. Shards are read
// concurrently and fail independently.
func (s *Service) GetMany(
	ctx context.Context, p auth.Principal, req *kvdv1.GetManyRequest,
) (*kvdv1.GetManyResponse, error) {
	release, err := s.admit(p, proto.Size(req))
	if err != nil {
		return nil, err
	}
	defer release()
	ns, err := p.AuthorizeID(ctx, s.cfg.Namespaces, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if n := len(req.GetKeys()); n == 0 || n > kvdv1.MaxGetManyKeys {
		return nil, rpcerr.Invalid("the request has %d keys; it must have 1 to %d", n, kvdv1.MaxGetManyKeys)
	}
	byShard := map[uint32][]*kvdv1.GetRequest{}
	for _, k := range req.GetKeys() {
		if err := checkKeyLength(k.GetKey()); err != nil {
			return nil, err
		}
		get := &kvdv1.GetRequest{NamespaceId: ns.GetId(), Key: k.GetKey(), Fallback: k.GetFallback()}
		shard := s.ShardOf(k.GetKey())
		byShard[shard] = append(byShard[shard], get)
	}

	budget := newResponseBudget(ctx, s.cfg.Limiter, p.Account())
	defer budget.release()
	readShard := func(shard uint32, result *kvdv1.GetManyResponse_Shard) error {
		r, err := s.replica(shard)
		if err != nil {
			return err
		}
		term, err := readBarrier(ctx, r, req.GetConsistency())
		if err != nil {
			return err
		}
		r.EnsureTable(ns.GetId()) // so that the client can see for itself which keys are absent
		for _, get := range byShard[shard] {
			tier := tierOf(r, get)
			value, err := s.readValue(p, ns, r, term, get)
			if err != nil || !budget.take(proto.Size(value)) {
				return err
			}
			s.countGet(ns, get.GetKey(), tier, value)
			result.Values = append(result.Values, value)
		}
		return nil
	}
	resp := &kvdv1.GetManyResponse{Shards: map[uint32]*kvdv1.GetManyResponse_Shard{}}
	var shards errgroup.Group
	for shard := range byShard {
		result := &kvdv1.GetManyResponse_Shard{}
		resp.Shards[shard] = result
		read := func() error {
			if err := readShard(shard, result); err != nil {
				result.Error = rpcerr.Item(err)
			}
			return nil
		}
		// As in the handler's own goroutine, a panic fails the request instead of the node.
		shards.Go(func() error { return syncutil.Catch(read) })
	}
	if err := shards.Wait(); err != nil {
		return nil, err
	}
	return resp, nil
}

// A responseBudget limits the size of a response and the time spent filling it. Without the time
// limit, a batch could time out forever on a disk that is fast enough for each of its keys. It is safe for
// concurrent use.
type responseBudget struct {
	limiter *admission.Limiter
	account admission.Account
	end     time.Time // halfway to the request's deadline; zero if it has none

	mu struct {
		sync.Mutex
		bytes   int
		charges []func() // one for each value taken
	}
}

func newResponseBudget(ctx context.Context, l *admission.Limiter, a admission.Account) *responseBudget {
	b := &responseBudget{limiter: l, account: a}
	if deadline, ok := ctx.Deadline(); ok {
		b.end = time.Now().Add(time.Until(deadline) / 2)
	}
	return b
}

// take reports whether a value of the given size may join the response, and if so charges it to the
// account. The first value always may, so that every request makes progress.
func (b *responseBudget) take(size int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	late := !b.end.IsZero() && time.Now().After(b.end)
	if len(b.mu.charges) > 0 && (late || b.mu.bytes >= getManyMaxBytes) {
		return false
	}
	b.mu.bytes += size
	b.mu.charges = append(b.mu.charges, b.limiter.Charge(b.account, admission.Cost{Bytes: int64(size)}))
	return true
}

// release ends the charges.
func (b *responseBudget) release() {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, release := range b.mu.charges {
		release()
	}
}
