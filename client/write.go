package client

import (
	"context"
	"slices"

	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/write"
)

// Put stores a value and returns its version. It returns [ErrConflict] if a precondition fails or
// an immutable key has a different value. After [ErrOutcomeUnknown] the write may have been
// applied; after [ErrUnavailable], [ErrExhausted] or [ErrInvalid] it was not.
//
// The value may have any size. To stream it, use [Client.Create].
func (c *Client) Put(ctx context.Context, key, value []byte, opts ...WriteOption) (version uint64, err error) {
	o, err := writeOptions("put", opts)
	if err != nil {
		return 0, err
	}
	return c.objects.Put(ctx, c.fullKey(key), value, o)
}

// Delete removes a key and returns the version of the deletion. It returns [ErrNotFound] if the key
// does not exist, and otherwise the same errors as [Client.Put].
func (c *Client) Delete(ctx context.Context, key []byte, opts ...WriteOption) (version uint64, err error) {
	o, err := writeOptions("delete", opts)
	if err != nil {
		return 0, err
	}
	return c.objects.Delete(ctx, c.fullKey(key), o)
}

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
	batch := convert(entries, func(e Entry) write.Entry { return write.Entry{Key: c.fullKey(e.Key), Value: e.Value} })
	return writeMany(ctx, "put", c.objects.PutMany, batch, opts)
}

// DeleteMany is like [Client.PutMany], but each key is removed as by [Client.Delete].
func (c *Client) DeleteMany(ctx context.Context, keys [][]byte, opts ...WriteOption) []WriteResult {
	batch := convert(keys, func(key []byte) write.Entry { return write.Entry{Key: c.fullKey(key)} })
	return writeMany(ctx, "delete", c.objects.DeleteMany, batch, opts)
}

type batchFunc func(context.Context, []write.Entry, object.WriteOptions) []write.Result

func writeMany(ctx context.Context, op string, run batchFunc, batch []write.Entry, opts []WriteOption) []WriteResult {
	o, err := writeOptions(op, opts)
	if err != nil {
		return slices.Repeat([]WriteResult{{Err: err}}, len(batch))
	}
	return convert(run(ctx, batch, o), func(r write.Result) WriteResult { return WriteResult(r) })
}
