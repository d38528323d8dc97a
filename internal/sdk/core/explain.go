package core

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// Explanation describes where a key is stored and how a client reads it.
type Explanation struct {
	Namespace string
	Shard     uint32
	// The shard's Raft state according to the replica with the highest term. These fields are zero
	// if no replica responded.
	Leader, Term, ConfigID uint64
	Voters, Learners       []uint64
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
	// Located reports whether the client knows the key's address on this node.
	Located bool
	Node    *kvdv1.ExplainResponse // nil if Err is set
	Err     error
}

// Explain fetches a key's state from every node over gRPC. It returns
// [kvd.ErrUnavailable] if no node responds.
func (c *Client) Explain(ctx context.Context, key []byte) (Explanation, error) {
	layers, err := c.backend.layers()
	if err != nil {
		return Explanation{}, err
	}
	cluster := layers.Cluster
	key = append([]byte(c.Prefix()), key...)
	if err := cluster.Namespace().CheckKey(key); err != nil {
		return Explanation{}, err
	}
	ctx, cancel := cluster.WithDeadline(ctx)
	defer cancel()
	stored := cluster.Namespace().StoredKey(key)
	hash, sh := cluster.Namespace().HashKey(stored)
	x := Explanation{Namespace: cluster.Config().Namespace, Shard: sh.ID}
	nodes := cluster.Members.All()
	responses := make([]ReplicaExplanation, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() {
			n.AwaitFirstAttempt(ctx)
			st := n.Stats()
			a := ReplicaExplanation{NodeID: n.ID, Address: st.Address, Transport: st.Transport, Reason: st.Reason}
			if s := n.Live(); s != nil {
				a.Located = layers.Records.HasLocation(hash, s)
				a.Skipped = s.Skipped()
			}
			a.Err = n.Try(ctx, func(ctx context.Context, _ *session.Node, r *conn.Remote) (err error) {
				a.Node, err = r.Operator.Explain(ctx, &kvdv1.ExplainRequest{
					NamespaceId: cluster.Namespace().ID, Key: stored,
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
		if rep.GetTerm() > x.Term || (rep.GetTerm() == x.Term && x.Leader == 0) {
			x.Leader = rep.GetLeaderNode()
			x.Term = rep.GetTerm()
			x.ConfigID = rep.GetConfigId()
			x.Voters = rep.GetVoters()
			x.Learners = rep.GetLearners()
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
	if c.Origin() == "" {
		return Residency{}, fmt.Errorf("locate: %w: the namespace has no origin", kvd.ErrInvalid)
	}
	key = append([]byte(c.Prefix()), key...)
	o, err := c.objects.Lookup(ctx, key, read.Options{Consistency: read.Linearizable})
	if err != nil {
		return Residency{}, err
	}
	if o.Manifest == nil || !o.Manifest.Cached() {
		return Residency{}, fmt.Errorf("locate: %w: the key is not an origin object", kvd.ErrInvalid)
	}
	layers, err := c.backend.layers()
	if err != nil {
		return Residency{}, err
	}
	chunks := make([]chunk.Chunk, o.Manifest.Chunks())
	for i := range chunks {
		chunks[i] = chunk.Chunk{Key: o.Key, Manifest: o.Manifest, Index: int64(i)}
	}
	layers.Chunks.Locate(ctx, chunks)
	owners := map[uint64]OwnerResidency{}
	for _, ch := range chunks {
		if ch.Err != nil {
			return Residency{}, ch.Err
		}
		owner := owners[ch.Owner]
		owner.NodeID = ch.Owner
		switch ch.Tier {
		case kvdv1.Tier_TIER_MEMORY:
			owner.Memory++
		case kvdv1.Tier_TIER_DISK:
			owner.Disk++
		default:
			owner.Origin++
		}
		owners[ch.Owner] = owner
	}
	res := Residency{OriginVersion: o.Manifest.OriginVersion}
	for _, id := range slices.Sorted(maps.Keys(owners)) {
		res.Owners = append(res.Owners, owners[id])
	}
	return res, nil
}

// ShardOf returns the key's shard, numbered from 1. The mapping never changes for a cluster.
func (c *Client) ShardOf(key []byte) uint32 {
	namespace := c.objects.Info()
	_, shard := namespace.HashKey(namespace.StoredKey(c.fullKey(key)))
	return shard.ID
}
