package chunk

import (
	"context"
	"fmt"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// Only its owner has an evictable chunk. If an attempt at such a chunk has failed, or its owner is known to be
// unhealthy, the reader reports the chunk to the key's leader before it makes another attempt. The leader asks the
// owner. If the chunk is lost, the leader removes the value's record before it answers, so the reader finds no value
// or a newer one when it looks the key up again. Otherwise the reader goes on, through another node if need be.

// A missingValue holds the parts of one value that are missing from one owner. The first stands for all of them.
type missingValue []*part

func (v missingValue) chunk() *kvdv1.EvictableChunk {
	p := v[0]
	receipt := p.manifest.Receipts[p.Index]
	return &kvdv1.EvictableChunk{
		Key:     p.valueKey,
		ValueId: p.ID[:],
		Index:   p.Index,
		Size:    uint32(p.ChunkLen),
		Owner:   receipt.Owner,
		Nonce:   receipt.Nonce,
	}
}

func (v missingValue) fail(err error) {
	for _, p := range v {
		p.Err = owner.Final(err)
	}
}

// A missingReport is one request to a shard's leader.
type missingReport struct {
	shard    *session.Shard
	values   []missingValue
	keyBytes int
}

func (m *missingReport) fits(key []byte) bool {
	return len(m.values) < layout.MaxCacheBatch && m.keyBytes+len(key) <= layout.MaxMissingKeyBytes
}

// dropLost ends the parts whose values are lost, and returns the others. It does not modify the slice.
func (r *Reader) dropLost(ctx context.Context, parts []*part) []*part {
	if !slices.ContainsFunc(parts, r.mayBeLost) {
		return parts
	}
	var calls sync.WaitGroup
	for _, report := range r.makeReports(r.missingValues(parts)) {
		calls.Go(func() { r.sendReport(ctx, report) })
	}
	calls.Wait()
	return slices.DeleteFunc(slices.Clone(parts), func(p *part) bool { return p.Err != nil })
}

func (r *Reader) mayBeLost(p *part) bool {
	if !p.evictable() {
		return false
	}
	n := r.cluster.Members.Node(p.manifest.Receipts[p.Index].Owner)
	return p.unsupplied || n == nil || n.Health() != nodehealth.Healthy
}

// missingValues groups the parts that may be lost.
func (r *Reader) missingValues(parts []*part) (values []missingValue) {
	type group struct {
		manifest *layout.Manifest
		owner    uint64
	}
	positions := map[group]int{}
	for _, p := range parts {
		if !r.mayBeLost(p) {
			continue
		}
		g := group{p.manifest, p.manifest.Receipts[p.Index].Owner}
		i, ok := positions[g]
		if !ok {
			i = len(values)
			positions[g] = i
			values = append(values, nil)
		}
		values[i] = append(values[i], p)
	}
	return values
}

// makeReports groups values by shard.
func (r *Reader) makeReports(values []missingValue) (reports []*missingReport) {
	open := map[*session.Shard]*missingReport{}
	for _, v := range values {
		key := v[0].valueKey
		_, shard := r.cluster.Namespace().HashKey(key)
		report := open[shard]
		if report == nil || !report.fits(key) {
			report = &missingReport{shard: shard}
			open[shard] = report
			reports = append(reports, report)
		}
		report.values = append(report.values, v)
		report.keyBytes += len(key)
	}
	return reports
}

// sendReport fails the values that are gone, or all of them if the leader cannot be asked.
func (r *Reader) sendReport(ctx context.Context, report *missingReport) {
	req := &kvdv1.ChunkSet{NamespaceId: r.cluster.Namespace().ID}
	for _, v := range report.values {
		req.Chunks = append(req.Chunks, v.chunk())
	}
	var gone []bool
	// The leader may take seconds to find that an owner is silent, so the call lasts while the leader is alive.
	call := session.LeaderCall{Cluster: r.cluster, Shard: report.shard, Op: "get", Bulk: true}
	err := call.Run(ctx, func(ctx context.Context, _ *session.Node, remote *conn.Remote) error {
		resp, err := remote.Evictable.ReportMissing(ctx, req)
		gone = resp.GetSelected()
		return conn.Idempotent(conn.FromRPC(remote.Addr, err))
	})
	for i, v := range report.values {
		switch {
		case err != nil:
			v.fail(err)
		case i < len(gone) && gone[i]:
			v.fail(fmt.Errorf("get %.256q: %w: the value was evicted, lost or replaced", v[0].valueKey, kvd.ErrChanged))
		}
	}
}
