package read

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// A fallbackKey is a key of a batch that must be read over gRPC.
type fallbackKey struct {
	index int // position in keys and results
	why   reason
}

func (sh *shardState) fallBack(index int, why reason) {
	sh.unread = append(sh.unread, fallbackKey{index, why})
}

// getOverGRPC reads the keys that were left to gRPC, with one request per node if all goes well.
func (m *multiGet) getOverGRPC() {
	if len(m.states) == 0 {
		return
	}
	byID := func(a, b *shardState) int { return cmp.Compare(a.ID, b.ID) }
	byNode := map[*session.Node][]*shardState{}
	for _, sh := range slices.SortedFunc(maps.Values(m.states), byID) {
		if err, down := m.down.Load(sh.Shard); down {
			m.failUnread(sh, err.(error))
		}
		if len(sh.unread) > 0 {
			node := m.leaderCall(sh).Node(0)
			byNode[node] = append(byNode[node], sh)
		}
	}
	var wg sync.WaitGroup
	for _, shards := range byNode {
		wg.Go(func() { m.getFromNode(shards) })
	}
	wg.Wait()
}

// leaderCall prefers the leader even for a Stale read, because only the leader loads large values.
func (m *multiGet) leaderCall(sh *shardState) session.LeaderCall {
	return session.LeaderCall{Cluster: m.cluster, Shard: sh.Shard, Op: "get", AnyReplica: m.Consistency == Stale}
}

// getFromNode reads the unread keys of shards that are routed to one node. They share one attempt.
// Each shard then continues on its own, so that one without a quorum fails no other.
func (m *multiGet) getFromNode(shards []*shardState) {
	ctx, cancel := m.withDeadline(m.ctx, m.Options)
	defer cancel()
	if len(shards) > 1 {
		// A permanent error will recur below.
		_ = m.leaderCall(shards[0]).Try(ctx, m.getManyRPC(shards...))
	}
	var wg sync.WaitGroup
	for _, sh := range shards {
		if len(sh.unread) > 0 {
			wg.Go(func() { m.getFromShard(ctx, sh) })
		}
	}
	wg.Wait()
}

// getFromShard reads or fails all unread keys of a shard. first limits the time until the first
// response. Each further one has a time limit of its own.
func (m *multiGet) getFromShard(first context.Context, sh *shardState) {
	call := m.leaderCall(sh)
	err := call.Run(first, m.getManyRPC(sh))
	for err == nil && len(sh.unread) > 0 {
		ctx, cancel := m.withDeadline(m.ctx, m.Options)
		err = call.Run(ctx, m.getManyRPC(sh))
		cancel()
	}
	m.failUnread(sh, err)
}

func (m *multiGet) failUnread(sh *shardState, err error) {
	for _, k := range sh.unread {
		m.results[k.index].Err = err
	}
	sh.unread = nil
}

// getManyRPC returns an RPC that asks a node for the unread keys of the shards, and accepts those
// that it answers. The RPC fails unless there is at least one. The node stops at a shard's first key
// that it cannot read. If no retry could help, as with a corrupt value, the error is that key's answer.
func (m *multiGet) getManyRPC(shards ...*shardState) session.RPC {
	return func(ctx context.Context, n *session.Node, rem *conn.Remote) error {
		resp, err := rem.KV.GetMany(ctx, m.newRequest(shards))
		if err != nil {
			return conn.FromRPC(rem.Addr, err)
		}
		var failure error
		answered := 0
		for _, sh := range shards {
			answer := resp.GetShards()[sh.ID]
			answered += m.acceptValues(sh, n, answer.GetValues())
			e := answer.GetError()
			if e == nil || len(sh.unread) == 0 {
				continue
			}
			failure = conn.FromDetail(rem.Addr, e.GetDetail(), e.GetMessage())
			sh.SetHint(conn.LeaderHint(failure))
			if conn.Permanent(failure) {
				m.results[sh.unread[0].index].Err = fmt.Errorf("get: %w", failure)
				sh.unread = sh.unread[1:]
				answered++
			}
		}
		switch {
		case answered > 0:
			return nil
		case failure != nil:
			return failure
		}
		return fmt.Errorf("%w: node at %s answered none of the keys", kvd.ErrIncompatible, rem.Addr)
	}
}

// newRequest returns a request for as many of the shards' unread keys as fit.
func (m *multiGet) newRequest(shards []*shardState) *kvdv1.GetManyRequest {
	req := &kvdv1.GetManyRequest{
		NamespaceId: m.cluster.Namespace().ID,
		Consistency: kvdv1.Consistency_CONSISTENCY_LINEARIZABLE,
	}
	if m.Consistency == Stale {
		req.Consistency = kvdv1.Consistency_CONSISTENCY_STALE
	}
	for _, sh := range shards {
		room := kvdv1.MaxGetManyKeys - len(req.Keys)
		for _, k := range sh.unread[:min(room, len(sh.unread))] {
			req.Keys = append(req.Keys, &kvdv1.GetManyRequest_Key{Key: m.keys[k.index], Fallback: k.why.String()})
		}
	}
	return req
}

// acceptValues makes values the results of the shard's first unread keys, and returns their number.
func (m *multiGet) acceptValues(sh *shardState, from *session.Node, values []*kvdv1.GetResponse) int {
	n := min(len(values), len(sh.unread))
	if n == 0 {
		return 0
	}
	if err := from.CheckRDMA(); err != nil {
		m.failUnread(sh, err)
		return n
	}
	m.refreshStaleRoute(sh.Shard, from, m.Consistency, sh.unread[0].why)
	for i, k := range sh.unread[:n] {
		hash, _ := m.cluster.Namespace().HashKey(m.keys[k.index])
		get := readCall{Reader: m.Reader, Options: m.Options, why: k.why}
		result := &m.results[k.index]
		result.Err = get.acceptResponse(sh.Shard, hash, from, values[i])
		if result.Err == nil {
			result.Record = get.record
			m.pack.Store(result)
		}
	}
	sh.unread = sh.unread[n:]
	return n
}
