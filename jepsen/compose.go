package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// collectTimeout is how long the cluster may take to delete the chunks of deleted values.
const collectTimeout = time.Minute

// countLeaks deletes every key and returns the number of records that the nodes still store once
// they have had time to collect garbage.
func (r *run) countLeaks(ctx context.Context) (uint64, error) {
	r.deleting.Store(true)
	if err := r.ctl.DeleteAll(); err != nil {
		return 0, fmt.Errorf("delete all keys: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, collectTimeout)
	defer cancel()
	for {
		left, err := r.countRecords()
		if err != nil {
			return 0, fmt.Errorf("count the remaining chunks: %w", err)
		}
		if left == 0 || !syncutil.Sleep(ctx, 100*time.Millisecond) {
			return left, nil
		}
	}
}

// countRecords counts the keys of all replicas or, since a writable namespace keeps tombstones, its files.
func (r *run) countRecords() (count uint64, err error) {
	if r.f.pieces {
		return r.countCopies()
	}
	st, err := r.ctl.Status()
	if err != nil {
		return 0, err
	}
	for _, replica := range st.Replicas {
		if replica.Shard != 0 && slices.Contains(replica.Voters, replica.Node) {
			count += replica.Keys
		}
	}
	return count, nil
}
