package read

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

const (
	// maxRoundKeys and maxRoundBytes limit the number of keys and the scratch memory in one round,
	// the group of keys that GetMany reads together.
	maxRoundKeys  = 256
	maxRoundBytes = 8 << 20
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
// shard. Keys that a batch cannot read are read as by Get.
func (rd *Reader) GetMany(ctx context.Context, keys [][]byte, results []Result, pack *Packer, opts Options) {
	m := &multiGet{Reader: rd, Options: opts, ctx: ctx, keys: keys, pack: pack, results: results}
	pending := make([]int, 0, len(keys))
	for i, key := range keys {
		results[i].Err = rd.cluster.Namespace().CheckKey(key)
		if results[i].Err == nil {
			pending = append(pending, i)
		}
	}
	if rd.cluster.Config().Transport != session.TransportGRPC && rd.cluster.Namespace().OneSided {
		pending = m.getBatched(pending)
	}
	if len(pending) > 0 {
		m.getIndividually(pending)
	}
}

// multiGet holds the state of one GetMany call, which reads its keys in several batches (rounds).
type multiGet struct {
	*Reader
	Options
	ctx        context.Context
	anyReplica bool // reads need not go to the leader
	began      time.Time
	keys       [][]byte
	pack       *Packer
	results    []Result

	again []int // indexes of keys to retry in another batch
	left  []int // indexes of keys to read individually
}

// getBatched reads the keys with the given indexes in rounds. It returns the indexes of those that
// must be read individually.
func (m *multiGet) getBatched(pending []int) []int {
	m.began = m.now()
	m.anyReplica = m.Consistency != Linearizable || m.cluster.Namespace().Immutable
	for range 2 {
		for indexes := range slices.Chunk(pending, maxRoundKeys) {
			if m.ctx.Err() == nil {
				m.runRound(indexes)
			} else {
				m.left = append(m.left, indexes...) // getIndividually will report ctx's error
			}
		}
		pending = m.again
		m.again = nil
		m.anyReplica = false
	}
	return append(m.left, pending...)
}

// getIndividually reads the keys with the given indexes as single gets. Unlike a round, a single
// get refreshes routes and falls back to gRPC.
func (m *multiGet) getIndividually(indexes []int) {
	// Once a get times out, fail the shard's remaining keys immediately. Otherwise each would wait
	// for a full CallTimeout.
	var down sync.Map // errors by *session.Shard
	var g errgroup.Group
	g.SetLimit(maxSingleGets)
	for _, i := range indexes {
		g.Go(func() error {
			result := &m.results[i]
			_, sh := m.cluster.Namespace().HashKey(m.keys[i])
			if err, ok := down.Load(sh); ok {
				result.Err = err.(error)
				return nil
			}
			result.Record, result.Err = m.Get(m.ctx, m.keys[i], nil, m.Options)
			if errors.Is(result.Err, kvd.ErrUnavailable) && errors.Is(result.Err, context.DeadlineExceeded) {
				down.Store(sh, result.Err)
			}
			m.pack.Store(result)
			return nil
		})
	}
	_ = g.Wait() // errors are reported per key
}
