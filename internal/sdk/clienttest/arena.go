package clienttest

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

// realMemory gives a fake node a real arena, served by real transports.
type realMemory struct {
	arena   *arena.Arena
	records []*arena.Record
	shards  []*arena.Shard
	space   *arena.Namespace

	Targets []rdma.Target

	mu      sync.Mutex
	domains map[string]rdma.Domain
	attrs   map[rdma.RegionID]map[string][]byte
	lengths map[rdma.RegionID]uint64
}

func newRealMemory(t testing.TB, n *Node, providers []rdma.Provider) *realMemory {
	r := &realMemory{
		domains: map[string]rdma.Domain{}, attrs: map[rdma.RegionID]map[string][]byte{}, lengths: map[rdma.RegionID]uint64{},
	}
	n.Cluster.Transports = nil
	var targets []rdma.Target
	for _, p := range providers {
		target, err := p.NewTarget(rdma.TargetConfig{NodeID: n.ID, BootID: n.Boot})
		require.NoError(t, err)
		targets = append(targets, target)
		r.domains[p.Name()], err = target.NewDomain("default")
		require.NoError(t, err)
		n.Cluster.Transports = append(n.Cluster.Transports, p.Name())
	}
	r.Targets = targets
	var err error
	r.arena, err = arena.New(arena.Config{
		HashSeed:      n.Cluster.Seed,
		BootID:        n.Boot,
		Shards:        n.Cluster.Shards,
		LimitBytes:    256 << 20,
		Name:          "kvd-client-test",
		OnRegionAdded: func(_ uint32, id rdma.RegionID, m *rdma.Memory) error { return r.register(id, m) },
	})
	require.NoError(t, err)
	require.NoError(t, r.register(rdma.ControlRegion, r.arena.ControlMemory()))
	r.records = make([]*arena.Record, n.Cluster.Shards+1)
	r.shards = make([]*arena.Shard, n.Cluster.Shards+1)
	r.space = r.arena.OpenNamespace(1)
	for s := uint32(1); s <= n.Cluster.Shards; s++ {
		r.records[s], err = r.arena.NewRecord(uint64(s), n.ID, 5)
		require.NoError(t, err)
		r.records[s].SetConfigID(1)
		r.records[s].SetApplied(10)
		r.shards[s] = r.space.OpenShard(s, r.records[s])
	}
	t.Cleanup(func() {
		for _, target := range targets {
			require.NoError(t, target.Close())
		}
		require.NoError(t, r.arena.Close())
	})
	return r
}

func (r *realMemory) register(id rdma.RegionID, m *rdma.Memory) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.attrs[id] = map[string][]byte{}
	r.lengths[id] = m.Size()
	for name, d := range r.domains {
		attr, err := d.Register(id, m)
		if err != nil {
			return err
		}
		r.attrs[id][name] = attr
	}
	return nil
}

func (r *realMemory) connect(ctx context.Context, req *kvdv1.ConnectRequest) (*kvdv1.ConnectResponse, error) {
	answer, _, err := r.domains[req.GetTransport()].Accept(ctx, rdma.Peer{Name: "test"}, req.GetOffer())
	return &kvdv1.ConnectResponse{Answer: answer}, err
}

func (r *realMemory) regions(transport string) *kvdv1.RegionsResponse {
	r.mu.Lock()
	defer r.mu.Unlock()
	resp := &kvdv1.RegionsResponse{}
	for id, length := range r.lengths {
		resp.Regions = append(resp.Regions, &kvdv1.Region{Id: uint32(id), Length: length, Attr: r.attrs[id][transport]})
	}
	return resp
}

func (r *realMemory) writeRecord(s uint32, rec layout.Record) {
	r.records[s].SetTerm(rec.Term)
	r.records[s].SetServedTerm(rec.ServedTerm)
	r.records[s].SetConfigID(rec.ConfigID)
	r.records[s].SetApplied(rec.Applied)
}

func (r *realMemory) publish(s uint32, key string, v Value) *kvdv1.Location {
	l, resident := r.shards[s].Put(arena.Item{Key: []byte(key), Value: v.Value, Version: v.Version, Expiry: v.Expiry})
	r.records[s].SetApplied(v.Version)
	if !resident {
		return nil
	}
	return &kvdv1.Location{
		BootId:    r.records[s].Load().BootID,
		LayoutGen: l.LayoutGen,
		Region:    l.Place.Region,
		Offset:    l.Place.Offset,
		Length:    uint32(l.Length),
	}
}

func (r *realMemory) unpublish(s uint32, key string, version uint64) {
	r.shards[s].Delete([]byte(key), layout.StateDeleted)
	r.records[s].SetApplied(version)
}

func (r *realMemory) describe(s uint32, l *kvdv1.LocalReplica) {
	l.Slot = r.records[s].Slot()
	if t, gen, ok := r.shards[s].Table(); ok {
		l.Table = &kvdv1.IndexTable{
			LayoutGen: gen,
			TableId:   t.ID,
			Region:    t.Place.Region,
			Offset:    t.Place.Offset,
			Buckets:   t.Buckets,
			Overflow:  t.Overflow,
		}
	}
}
