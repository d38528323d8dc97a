package client

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
)

// Explanation describes where a key is stored and how this Client reads it.
type Explanation struct {
	Namespace string
	Key       []byte // aliases the argument to Explain
	Shard     uint32
	// The shard's Raft state according to the replica with the highest term. These fields are zero
	// if no replica responded.
	Leader, Term, ConfigID     uint64
	Voters, Outgoing, Learners []uint64
	// Replicas lists the shard's replicas and any unreachable nodes, sorted by node ID.
	Replicas []ReplicaExplanation
}

// ReplicaExplanation describes a key's state on one node.
type ReplicaExplanation struct {
	NodeID  uint64
	Address string
	// Transport is the transport used for this node, and Reason explains the choice. Skipped lists
	// the preferred transports that are not in use, each with its reason.
	Transport string
	Reason    string
	Skipped   []string
	// Cached reports whether the key's location on this node is in the location cache.
	Cached bool
	Node   *kvdv1.ExplainResponse // nil if Err is set
	Err    error
}

// Explain fetches a key's state from every node over gRPC, for diagnostics. It returns
// [ErrUnavailable] if no node responds.
func (c *Client) Explain(ctx context.Context, key []byte) (Explanation, error) {
	if err := c.cluster.CheckKey(key); err != nil {
		return Explanation{}, err
	}
	ctx, cancel := c.cluster.WithDeadline(ctx)
	defer cancel()
	hash, sh := c.cluster.HashKey(key)
	x := Explanation{Namespace: c.cfg.Namespace, Key: key, Shard: sh.ID}
	nodes := c.cluster.Nodes()
	responses := make([]ReplicaExplanation, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() {
			n.AwaitFirstAttempt(ctx)
			st := n.Stats()
			a := ReplicaExplanation{NodeID: n.ID, Address: st.Address, Transport: st.Transport, Reason: st.Reason}
			if s := n.Live(); s != nil {
				a.Cached = c.records.HasLocation(hash, s)
				a.Skipped = s.Skipped()
			}
			a.Err = n.Try(ctx, func(ctx context.Context, _ *session.Node, r *conn.Remote) (err error) {
				a.Node, err = r.Operator.Explain(ctx, &kvdv1.ExplainRequest{
					NamespaceId: c.cluster.Namespace().ID, Key: key,
				})
				return conn.FromRPC(r.Addr, err)
			})
			responses[i] = a
		})
	}
	wg.Wait()
	var failed []error
	for _, a := range responses {
		if a.Err != nil {
			failed = append(failed, a.Err)
			x.Replicas = append(x.Replicas, a)
			continue
		}
		rep := a.Node.GetReplica()
		if rep == nil {
			continue // the node has no replica of this shard
		}
		x.Replicas = append(x.Replicas, a)
		if rep.GetTerm() > x.Term || rep.GetTerm() == x.Term && x.Leader == 0 {
			x.Leader, x.Term, x.ConfigID = rep.GetLeaderNode(), rep.GetTerm(), rep.GetConfigId()
			x.Voters, x.Outgoing, x.Learners = rep.GetVoters(), rep.GetVotersOutgoing(), rep.GetLearners()
		}
	}
	slices.SortFunc(x.Replicas, func(a, b ReplicaExplanation) int { return cmp.Compare(a.NodeID, b.NodeID) })
	if len(failed) == len(responses) {
		return x, conn.Join(failed)
	}
	return x, nil
}

// Residency describes which nodes and cache tiers hold the chunks of an origin object.
type Residency struct {
	OriginVersion string           `json:"origin_version"`
	Owners        []OwnerResidency `json:"owners"` // sorted by node ID
}

// OwnerResidency counts the chunks assigned to one node, grouped by the tier (memory, disk or
// origin) that would serve them.
type OwnerResidency struct {
	NodeID uint64 `json:"node"`
	Memory int    `json:"memory"`
	Disk   int    `json:"disk"`
	Origin int    `json:"origin"`
}

// Locate reports which tiers would serve a key of a cache namespace, without fetching its data.
func (c *Client) Locate(ctx context.Context, key []byte) (Residency, error) {
	v, err := c.lookup(ctx, key, nil)
	if err != nil || v.Manifest == nil || !v.Manifest.Cached() {
		return Residency{}, cmp.Or(err, fmt.Errorf("locate: %w: the namespace has no origin", ErrInvalid))
	}
	reads := make([]chunk.Chunk, v.Manifest.Chunks())
	for i := range reads {
		reads[i] = chunk.Chunk{Key: v.Key, Manifest: v.Manifest, Index: int64(i)}
	}
	c.chunks.Locate(ctx, reads)
	counts := map[uint64]map[kvdv1.Tier]int{}
	for _, r := range reads {
		if r.Err != nil {
			return Residency{}, r.Err
		}
		if counts[r.Owner] == nil {
			counts[r.Owner] = map[kvdv1.Tier]int{}
		}
		counts[r.Owner][r.Tier]++
	}
	res := Residency{OriginVersion: v.Manifest.OriginVersion}
	for _, id := range slices.Sorted(maps.Keys(counts)) {
		n := counts[id]
		res.Owners = append(res.Owners, OwnerResidency{id, n[kvdv1.Tier_TIER_MEMORY], n[kvdv1.Tier_TIER_DISK], n[kvdv1.Tier_TIER_ORIGIN]})
	}
	return res, nil
}

// NodeProbe holds the results of [Client.ProbeTransports] for one node.
type NodeProbe = session.NodeProbe

// ProbeResult is the result of testing one transport to one node.
type ProbeResult = session.ProbeResult

// ProbeTransports tests every transport to every known node. It times the given number of control
// record READs on each, and a tenth as many RPCs on gRPC. It opens separate one-sided connections
// and skips transports that Config.RequireTLS excludes.
func (c *Client) ProbeTransports(ctx context.Context, reads int) []NodeProbe {
	return c.cluster.ProbeTransports(ctx, reads)
}
