package client

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/write"
)

// Entry is a key and the value to store under it.
type Entry struct {
	Key, Value []byte
}

// WriteResult is the outcome for one key of a PutMany or DeleteMany.
type WriteResult struct {
	Version uint64
	Err     error
}

// PutMany stores the entries concurrently and returns their results in the same order. The batch is
// not atomic: each entry succeeds or fails like a [Client.Put] with opts. Entries with the same key
// are written in order.
//
// PutMany bounds the data in flight and waits for overloaded nodes, so a batch may have any size.
// If ctx has no deadline, Config.CallTimeout applies to each write.
func (c *Client) PutMany(ctx context.Context, entries []Entry, opts ...WriteOption) []WriteResult {
	opts = append([]WriteOption{{bulk: true}}, opts...)
	batch := &write.Batch{
		Entries: make([]write.Entry, len(entries)),
		Write:   func(e write.Entry) (uint64, error) { return c.Put(ctx, e.Key, e.Value, opts...) },
	}
	for i, e := range entries {
		batch.Entries[i] = write.Entry(e)
	}
	// Each Put reports an invalid option by itself, and knows how to write under a lock or to a
	// namespace with an origin.
	if o, err := mergeWriteOptions(opts); err == nil && c.Origin() == "" && !c.locks.HoldsAny() {
		batch.Request = func(e write.Entry) *kvdv1.PutRequest { return c.newPut(e.Key, e.Value, false, o) }
		batch.Outcome = func(resp *kvdv1.WriteResponse) (uint64, error) { return c.outcome("put", resp, o) }
	}
	return c.writeMany(ctx, batch)
}

// DeleteMany is like [Client.PutMany], but each key is removed as by [Client.Delete].
func (c *Client) DeleteMany(ctx context.Context, keys [][]byte, opts ...WriteOption) []WriteResult {
	batch := &write.Batch{
		Entries: make([]write.Entry, len(keys)),
		Write:   func(e write.Entry) (uint64, error) { return c.Delete(ctx, e.Key, opts...) },
	}
	for i, key := range keys {
		batch.Entries[i].Key = key
	}
	return c.writeMany(ctx, batch)
}

func (c *Client) writeMany(ctx context.Context, batch *write.Batch) []WriteResult {
	results := make([]WriteResult, len(batch.Entries))
	for i, r := range c.writes.WriteMany(ctx, batch) {
		results[i] = WriteResult(r)
	}
	return results
}
