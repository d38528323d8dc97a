package store

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
)

const (
	// writeBatchSize is the most operations that etcd allows in a transaction by default.
	writeBatchSize = 128
	batchValueSize = 256
	batchCallers   = 4
	// For every deletedShare keys that are deleted as a prefix, one more is deleted in a batch.
	deletedShare = 5
)

// A bulkConn can write, delete and read many keys in one call.
type bulkConn interface {
	io.Closer
	putMany(ctx context.Context, keys []key, values [][]byte) error
	// deleteMany fails unless all keys existed.
	deleteMany(ctx context.Context, keys []key) error
	deletePrefix(ctx context.Context, prefix string) (deleted int, err error)
	// scan calls visit for the keys with a prefix and their values, in order.
	scan(ctx context.Context, prefix string, visit func(key, value []byte) error) error
}

// A batchRound puts new keys, and then scans or deletes them.
type batchRound struct {
	conn   bulkConn
	prefix string
	// prefixed holds the keys with the prefix. The keys in listed are deleted by name.
	prefixed, listed []key
	values           [][]byte // by key.index
}

func newBatchRound(conn bulkConn, number, prefixedKeys int) *batchRound {
	r := &batchRound{conn: conn, prefix: fmt.Sprintf("%d/p/", number)}
	keys := makeKeys(prefixedKeys+prefixedKeys/deletedShare, harness.Seed)
	pool := dataset.RandomBytes(len(keys)*batchValueSize, harness.Seed)
	r.values = slices.Collect(slices.Chunk(pool, batchValueSize))
	for i, k := range keys {
		stamp(r.values[i], k)
		if i < prefixedKeys {
			r.prefixed = append(r.prefixed, withPrefix(r.prefix, k))
		} else {
			r.listed = append(r.listed, withPrefix(fmt.Sprintf("%d/l/", number), k))
		}
	}
	return r
}

func withPrefix(prefix string, k key) key {
	text := prefix + k.text
	return key{index: k.index, text: text, bytes: []byte(text)}
}

// inBatches has batchCallers callers pass all keys to call, a batch at a time.
func inBatches(keys []key, call func(batch []key) error) error {
	var callers errgroup.Group
	callers.SetLimit(batchCallers)
	for batch := range slices.Chunk(keys, writeBatchSize) {
		callers.Go(func() error { return call(batch) })
	}
	return callers.Wait()
}

// A batchStep is one timed part of a round.
type batchStep struct {
	task string
	keys int
	run  func() error
}

// sorted returns the keys with the prefix in the order of a scan.
func (r *batchRound) sorted() []key {
	return slices.SortedFunc(slices.Values(r.prefixed), func(a, b key) int { return cmp.Compare(a.text, b.text) })
}

func (r *batchRound) steps(ctx context.Context) []batchStep {
	all := slices.Concat(r.prefixed, r.listed)
	return []batchStep{
		{"Put batches of 128 keys of 256 bytes, 4 callers", len(all), func() error { return r.put(ctx, all) }},
		{"Delete batches of 128 keys, 4 callers", len(r.listed), func() error { return r.deleteListed(ctx) }},
		{"Delete a prefix", len(r.prefixed), func() error { return r.deletePrefix(ctx) }},
	}
}

func (r *batchRound) put(ctx context.Context, keys []key) error {
	return inBatches(keys, func(batch []key) error {
		first := batch[0].index
		return r.conn.putMany(ctx, batch, r.values[first:][:len(batch)])
	})
}

// scan checks that the prefix has exactly the given keys.
func (r *batchRound) scan(ctx context.Context, want []key) error {
	err := r.conn.scan(ctx, r.prefix, func(k, value []byte) error {
		if len(want) == 0 || string(k) != want[0].text {
			return fmt.Errorf("scan: unexpected key %s", k)
		}
		next := want[0]
		want = want[1:]
		return checkValue(value, batchValueSize, next)
	})
	if err == nil && len(want) > 0 {
		return fmt.Errorf("scan: %d keys are missing", len(want))
	}
	return err
}

func (r *batchRound) deleteListed(ctx context.Context) error {
	return inBatches(r.listed, func(batch []key) error { return r.conn.deleteMany(ctx, batch) })
}

func (r *batchRound) deletePrefix(ctx context.Context) error {
	deleted, err := r.conn.deletePrefix(ctx, r.prefix)
	if err == nil && deleted != len(r.prefixed) {
		return fmt.Errorf("delete prefix: deleted %d keys, want %d", deleted, len(r.prefixed))
	}
	return err
}

// bulkSystems are the systems that have a bulkConn.
var bulkSystems = []string{harness.KVD, etcd}

// startBulkSystems returns a client of each system, and the IDs of all servers' processes.
func startBulkSystems(ctx context.Context, r *harness.Run) (conns map[string]bulkConn, pids []int, err error) {
	if err := r.RequireDisk(); err != nil {
		return nil, nil, err
	}
	conns = map[string]bulkConn{}
	for _, name := range bulkSystems {
		servers, err := systems[name].start(ctx, r)
		if err != nil {
			return nil, nil, fmt.Errorf("%s: %w", name, err)
		}
		pids = append(pids, servers.PIDs...)
		dialed, err := systems[name].dial(ctx, workload{Addresses: servers.Addresses})
		if err != nil {
			return nil, nil, fmt.Errorf("%s: %w", name, err)
		}
		conn := dialed.(bulkConn)
		r.Cleanup(func() { _ = conn.Close() })
		conns[name] = conn
	}
	return conns, pids, nil
}

// batch compares kvd's calls for many keys with etcd's transactions and ranges.
func (b *benchmark) batch(ctx context.Context, r *harness.Run) error {
	conns, pids, err := startBulkSystems(ctx, r)
	if err != nil {
		return err
	}
	type series struct{ task, system string }
	rates := map[series][]float64{}
	var steps []batchStep
	rounds := 0
	_, err = harness.Alternate(b.rounds, bulkSystems, func(name string) (float64, error) {
		rounds++
		round := newBatchRound(conns[name], rounds, b.prefixKeys)
		steps = round.steps(ctx)
		for _, step := range steps {
			harness.Settle(ctx, pids)
			start := time.Now()
			if err := step.run(); err != nil {
				return 0, err
			}
			s := series{step.task, name}
			rates[s] = append(rates[s], float64(step.keys)/time.Since(start).Seconds())
		}
		return 0, round.scan(ctx, nil)
	})
	if err != nil {
		return err
	}
	for _, step := range steps {
		for _, name := range bulkSystems {
			r.Add(step.task, name, "keys/s", rates[series{step.task, name}]...)
		}
	}
	return nil
}
