package kv

import (
	"context"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// Machine-readable reasons why a key cannot be read from memory.
const (
	whyAbsent        = "absent"
	whyExpired       = "expired"
	whyNoReplica     = "no_replica"
	whyTooLarge      = "too_large"
	whyFollower      = "follower"
	whyMemoryFull    = "memory_full"
	whyEvicted       = "evicted"
	whyEvictedOrFull = "evicted_or_memory_full"
	whyNotLoaded     = "not_loaded"
	whyOutOfDate     = "out_of_date"
	absentDetail     = "this replica does not have the key: it does not exist, or its write has not been applied here yet"
	readmitHint      = "the next get over gRPC loads it into memory if there is free space or colder data to evict"
)

// Explain reports the state of a key on this node and, if it is not in memory, why.
func (s *Service) Explain(
	ctx context.Context, p auth.Principal, req *kvdv1.ExplainRequest,
) (*kvdv1.ExplainResponse, error) {
	release, err := s.admit(p, s.cfg.MaxInlineBytes)
	if err != nil {
		return nil, err
	}
	defer release()
	ns, err := s.checkKey(ctx, p, meta.RightRead, req)
	if err != nil {
		return nil, err
	}
	resp := &kvdv1.ExplainResponse{}
	r := s.replicas.Get(s.ShardOf(req.GetKey()))
	if r == nil {
		resp.Reason = whyNoReplica
		resp.Detail = "this node has no replica of the key's shard"
		return resp, nil
	}
	resp.LayoutGen = r.Record.Load().LayoutGen
	v, ok, err := r.Store.Get(ns.GetId(), req.GetKey())
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	if !ok {
		resp.Reason, resp.Detail = whyAbsent, absentDetail
		return resp, nil
	}
	resp.Stored = true
	resp.Version = v.Version
	resp.ValueBytes = uint64(len(v.Data))
	resp.ExpiresUnixMs = v.Expiry
	if m, err := layout.DecodeManifest(v.Data); v.Flags&layout.FlagManifest != 0 && err == nil {
		resp.ValueBytes = uint64(m.Size)
	}
	size := layout.StoredSize(len(req.GetKey()), len(v.Data)+len(v.Attributes))
	resp.ClassBytes = uint32(layout.ClassSize(layout.ClassFor(size)))
	if sp := r.Space(ns.GetId()); sp != nil {
		if loc, resident := sp.Lookup(req.GetKey()); resident {
			resp.Location = s.location(loc)
			if loc.Version != v.Version {
				resp.Reason = whyOutOfDate
				resp.Detail = fmt.Sprintf("a write is being applied; version %d is already in memory", loc.Version)
			}
		}
	}
	switch {
	case resp.Location != nil:
	case !r.KeepsInMemory(len(v.Data)):
		resp.Reason = whyFollower
		resp.Detail = fmt.Sprintf("only the leader keeps values of %d KiB or more in memory", layout.BulkSize>>10)
	default:
		resp.Reason, resp.Detail = s.whyNotResident(r, ns, size)
	}
	if s.expired(v.Expiry) {
		resp.Reason = whyExpired
		resp.Detail = "the key has expired; reads treat it as absent, and the leader will remove it shortly"
	}
	return resp, nil
}

// whyNotResident explains why a key is not in memory. It infers the reason from the arena's
// counters, because the arena keeps no record of absent keys.
func (s *Service) whyNotResident(r *replica.Replica, ns *kvdv1.NamespaceInfo, size int) (why, detail string) {
	limit := s.cfg.ArenaBytes
	if q := ns.GetMemoryQuotaBytes(); q > 0 {
		limit = min(limit, q)
	}
	if layout.ClassFor(size) == 0 || uint64(size) > limit {
		return whyTooLarge,
			fmt.Sprintf("the object (%d bytes) is too large to keep in memory (%s is limited to %d bytes)",
				size, objecturl.Describe(ns.GetName()), limit)
	}
	sp := r.Space(ns.GetId())
	if sp == nil {
		return whyNotLoaded, "no key of this namespace and shard has been loaded since startup; " + readmitHint
	}
	st := sp.Stats()
	switch {
	case st.Evictions > 0 && st.NonResident == 0:
		return whyEvicted, fmt.Sprintf("the key was evicted (%d evictions in this shard; "+
			"%s is limited to %d bytes); %s", st.Evictions, objecturl.Describe(ns.GetName()), limit, readmitHint)
	case st.Evictions == 0 && st.NonResident > 0:
		return whyMemoryFull,
			fmt.Sprintf("memory was full (%d failed allocations in this shard; %s is limited to %d bytes); %s",
				st.NonResident, objecturl.Describe(ns.GetName()), limit, readmitHint)
	case st.Evictions == 0:
		return whyNotLoaded, "the key has not been loaded since startup; " + readmitHint
	}
	return whyEvictedOrFull,
		fmt.Sprintf("the key was evicted or memory was full (%d evictions and %d failed allocations in this shard; "+
			"%s is limited to %d bytes); %s",
			st.Evictions, st.NonResident, objecturl.Describe(ns.GetName()), limit, readmitHint)
}
