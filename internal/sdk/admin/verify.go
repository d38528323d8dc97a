package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// FindingKind classifies a Finding.
type FindingKind string

// Kinds of findings.
const (
	FindingCorrupt    FindingKind = "corrupt"    // a node's data does not match its checksums
	FindingDiverged   FindingKind = "diverged"   // a replica differs from the others and is halted
	FindingUnverified FindingKind = "unverified" // a check could not be completed
)

// Finding is a problem that Verify found.
type Finding struct {
	Kind   FindingKind `json:"kind"`
	Node   uint64      `json:"node,omitempty"`  // zero if the finding concerns a whole shard
	Shard  *uint32     `json:"shard,omitempty"` // nil if it concerns a whole node; 0 is the meta group
	Detail string      `json:"detail"`
}

// Verification is the result of Verify. The cluster is intact if there are no findings.
type Verification struct {
	Nodes    int       `json:"nodes"`
	Shards   int       `json:"shards"` // excludes the meta group
	Findings []Finding `json:"findings"`
}

// Verify checks the stored checksums on every node and compares the voters of every shard at one
// log index. It reads all data twice while the cluster keeps serving, and only ctx limits its
// duration.
//
// A node that finds corruption is rebuilt from its peers. If a shard's replicas differ, Verify
// halts those that are not part of an agreeing majority.
func (a *Client) Verify(ctx context.Context) (Verification, error) {
	report, err := a.Report(ctx)
	if err != nil {
		return Verification{}, err
	}
	v := &verifier{a: a, cluster: report.ClusterID, nodes: map[uint64]*conn.Remote{}, findings: []Finding{}}
	var shards uint32
	for _, n := range report.Nodes {
		shards = max(shards, n.Status.GetShardCount())
		v.addNode(n)
	}
	if len(v.nodes)+len(v.findings) == 0 {
		return Verification{}, fmt.Errorf("verify: %w: no node responded", kvd.ErrUnavailable)
	}
	result := Verification{Nodes: len(v.nodes), Shards: int(shards)}
	v.scrub(ctx)
	for shard := uint32(0); shard <= shards && len(v.nodes) > 0 && ctx.Err() == nil; shard++ {
		if err := v.compare(ctx, shard); err != nil {
			// Stop here. Other shards probably lack a quorum too, and each would wait for a
			// timeout.
			v.add(FindingUnverified, 0, &shard, fmt.Sprintf("%v; later shards were not compared", err))
			break
		}
	}
	result.Findings = v.findings
	slices.SortStableFunc(result.Findings, func(x, y Finding) int { return cmp.Compare(x.Node, y.Node) })
	return result, ctx.Err()
}

type verifier struct {
	a       *Client
	cluster string
	nodes   map[uint64]*conn.Remote // nodes to verify: reachable and not known to be corrupt
	halted  []uint32                // shards that already had a diverged replica

	mu       sync.Mutex
	findings []Finding
}

func (v *verifier) add(kind FindingKind, node uint64, shard *uint32, detail string) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.findings = append(v.findings, Finding{kind, node, shard, detail})
}

// addNode records the problems in a node's report. If the node is a reachable member with no known
// damage, addNode also adds it to v.nodes.
func (v *verifier) addNode(n NodeReport) {
	r, err := v.a.pool.Get(n.Address)
	err = cmp.Or(n.Err, n.ReplicasErr, err)
	switch {
	case n.Status.GetDamage() != "":
		v.add(FindingCorrupt, n.NodeID, nil, n.Status.GetDamage())
	case n.NodeID == 0: // not a member
	case err != nil:
		v.add(FindingUnverified, n.NodeID, nil, err.Error())
	default:
		v.nodes[n.NodeID] = r
	}
	for _, replica := range n.Replicas {
		if replica.GetDivergence() != "" {
			v.add(FindingDiverged, n.NodeID, &replica.Shard, replica.GetDivergence())
			v.halted = append(v.halted, replica.GetShard())
		}
	}
}

func (v *verifier) scrub(ctx context.Context) {
	var wg sync.WaitGroup
	known := len(v.findings)
	for id, r := range v.nodes {
		wg.Go(func() {
			if resp, err := r.Integrity.Scrub(ctx, &kvdv1.ScrubRequest{}); err != nil {
				v.add(FindingUnverified, id, nil, conn.FromRPC(r.Addr, err).Error())
			} else if resp.GetDamage() != "" {
				v.add(FindingCorrupt, id, nil, resp.GetDamage())
			}
		})
	}
	wg.Wait()
	for _, f := range v.findings[known:] {
		delete(v.nodes, f.Node)
	}
}

// compare checks that all voters of a shard have the same state. It returns an error if the shard
// has no working leader.
func (v *verifier) compare(ctx context.Context, shard uint32) error {
	if slices.Contains(v.halted, shard) {
		return nil
	}
	var at *kvdv1.PrepareHashResponse
	call, cancel := context.WithTimeout(ctx, v.a.cfg.CallTimeout)
	defer cancel()
	err := v.a.callLeader(call, "prepare hash", shard, v.a.cfg.ConnectTimeout,
		func(ctx context.Context, r *conn.Remote) (err error) {
			at, err = r.Integrity.PrepareHash(ctx, &kvdv1.PrepareHashRequest{Shard: shard})
			return conn.FromRPC(r.Addr, err)
		})
	if err != nil {
		return err
	}
	byHash := v.hashes(ctx, shard, at)
	for _, nodes := range byHash {
		if len(byHash) == 1 || len(nodes) > len(at.GetVoters())/2 {
			continue
		}
		for _, id := range nodes {
			reason := fmt.Sprintf("the state at index %d differs from that of other replicas", at.GetIndex())
			req := &kvdv1.HaltRequest{ClusterId: v.cluster, NodeId: id, Shard: shard, Reason: reason}
			if _, err := v.nodes[id].Integrity.Halt(ctx, req); err != nil {
				reason += fmt.Sprintf("; failed to halt the replica: %v", err)
			}
			v.add(FindingDiverged, id, &shard, reason)
		}
	}
	return nil
}

// hashes asks each voter for the hash of the shard's state at the given log index, and returns the
// node IDs grouped by hash.
func (v *verifier) hashes(ctx context.Context, shard uint32, at *kvdv1.PrepareHashResponse) map[uint64][]uint64 {
	byHash := map[uint64][]uint64{}
	var wg sync.WaitGroup
	for id, r := range v.nodes {
		if !slices.Contains(at.GetVoters(), id) {
			continue
		}
		wg.Go(func() {
			resp, err := r.Integrity.Hash(ctx, &kvdv1.HashRequest{Shard: shard, Index: at.GetIndex()})
			if err != nil {
				v.add(FindingUnverified, id, &shard, conn.FromRPC(r.Addr, err).Error())
				return
			}
			v.mu.Lock()
			defer v.mu.Unlock()
			byHash[resp.GetHash()] = append(byHash[resp.GetHash()], id)
		})
	}
	wg.Wait()
	return byHash
}
