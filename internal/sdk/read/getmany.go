package read

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

const (
	// maxRoundKeys and maxRoundBytes limit the number of keys and the scratch memory in one round,
	// the group of keys that GetMany reads together.
	maxRoundKeys  = 256
	maxRoundBytes = 8 << 20
	// maxAttempts limits the rounds that a key takes part in. It allows for an outdated route, a
	// replica that is not the leader and an outdated location, one after the other.
	maxAttempts = 4
	// maxSingleGets limits the concurrency of GetMany's fallback to individual gets.
	maxSingleGets = 8
)

// A Result is the outcome for one key of a batch.
type Result struct {
	Record
	Offset int // position of Data in the Packer's memory
	Err    error
}

// GetMany reads the record of keys[i] into results[i], which must be zero, and stores the values
// with pack. It batches the READs to each node and shares one quorum check among the keys of a
// shard. The keys for which memory has no answer share one RPC per node.
func (rd *Reader) GetMany(ctx context.Context, keys [][]byte, results []Result, pack *Packer, opts Options) {
	m := &multiGet{Reader: rd, Options: opts, ctx: ctx, keys: keys, pack: pack, results: results}
	pending := make([]int, 0, len(keys))
	for i, key := range keys {
		results[i].Err = rd.cluster.Namespace().CheckKey(key)
		if results[i].Err == nil {
			pending = append(pending, i)
		}
	}
	if why := rd.whyDisabled(); why == reasonNone {
		m.getOneSided(pending)
	} else {
		for _, i := range pending {
			_, sh := rd.cluster.Namespace().HashKey(keys[i])
			m.shardState(sh).fallBack(i, why)
		}
	}
	m.getOverGRPC()
}

// multiGet holds the state of one GetMany call.
type multiGet struct {
	*Reader
	Options
	ctx     context.Context
	began   time.Time
	keys    [][]byte
	pack    *Packer
	results []Result

	attempt int   // counts from 1
	again   []int // indexes of keys for the next attempt
	single  []int // indexes of keys to read individually before the next attempt

	states map[*session.Shard]*shardState // only of shards with a key that a round did not read
	// down has the errors of the shards on which a read has timed out. Their remaining keys fail at
	// once, since each would otherwise wait for a full CallTimeout.
	down sync.Map
}

// shardState is what one GetMany call has learned about a shard.
type shardState struct {
	*session.Shard
	needsLeader bool          // another replica has left a key unanswered
	refreshedIn int           // the attempt in which a single get refreshed the route and table, or zero
	unread      []fallbackKey // the keys that are left to gRPC
}

func (m *multiGet) shardState(sh *session.Shard) *shardState {
	if m.states == nil {
		m.states = map[*session.Shard]*shardState{}
	}
	if m.states[sh] == nil {
		m.states[sh] = &shardState{Shard: sh}
	}
	return m.states[sh]
}

// needsLeader reports whether a round must read the shard's keys from its leader.
func (m *multiGet) needsLeader(sh *session.Shard) bool {
	if m.Consistency == Linearizable && !m.cluster.Namespace().HitsAreCurrent() {
		return true
	}
	state := m.states[sh]
	return state != nil && state.needsLeader
}

// getOneSided reads the keys with the given indexes in rounds, until each has a result or is left to
// gRPC.
func (m *multiGet) getOneSided(pending []int) {
	m.began = m.now()
	for m.attempt = 1; len(pending) > 0; m.attempt++ {
		for indexes := range slices.Chunk(pending, maxRoundKeys) {
			if m.ctx.Err() == nil {
				m.runRound(indexes)
			} else {
				m.single = append(m.single, indexes...) // getIndividually will report ctx's error
			}
		}
		if len(m.single) > 0 {
			m.getIndividually(m.single)
		}
		pending = m.again
		m.again, m.single = nil, nil
	}
}

// reschedule decides how to read a key that a round could not. No cause that can affect all keys of
// a batch may lead to a single get for each of them.
func (m *multiGet) reschedule(it *roundItem) {
	state := m.shardState(it.sh.Shard)
	mayRetry := m.attempt < maxAttempts
	switch shardFailure := it.sh.whyUnanswered(); {
	case it.sh.node != nil && it.sh.rt == nil && mayRetry:
		state.needsLeader = true
		m.again = append(m.again, it.index)
	case shardFailure.final():
		state.fallBack(it.index, shardFailure)
	case shardFailure != reasonNone && state.refreshedIn == 0:
		// A single get refreshes what is outdated and waits through an election, on behalf of the
		// shard's other keys.
		state.refreshedIn = m.attempt
		m.single = append(m.single, it.index)
	case shardFailure != reasonNone && state.refreshedIn == m.attempt && mayRetry:
		m.again = append(m.again, it.index)
	case shardFailure != reasonNone:
		state.fallBack(it.index, shardFailure)
	case it.why.final():
		state.fallBack(it.index, it.why)
	case it.version != 0 && mayRetry: // the known location was outdated
		m.again = append(m.again, it.index)
	default: // a race with a write, or a fingerprint collision
		m.single = append(m.single, it.index)
	}
}

// getIndividually reads the keys with the given indexes as single gets. Unlike a round, a single
// get refreshes routes and falls back to gRPC.
func (m *multiGet) getIndividually(indexes []int) {
	var g errgroup.Group
	g.SetLimit(maxSingleGets)
	for _, i := range indexes {
		g.Go(func() error {
			result := &m.results[i]
			_, sh := m.cluster.Namespace().HashKey(m.keys[i])
			if err, ok := m.down.Load(sh); ok {
				result.Err = err.(error)
				return nil
			}
			result.Record, result.Err = m.Get(m.ctx, m.keys[i], nil, m.Options)
			if errors.Is(result.Err, kvd.ErrUnavailable) && errors.Is(result.Err, context.DeadlineExceeded) {
				m.down.Store(sh, result.Err)
			}
			m.pack.Store(result)
			return nil
		})
	}
	_ = g.Wait() // errors are reported per key
}
