package core

import (
	"context"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/origin"
)

// Put stores a value and returns its version.
func (c *Client) Put(ctx context.Context, key, value []byte, opts ...WriteOption) (version uint64, err error) {
	o, err := writeOptions("put", opts)
	if err != nil {
		return 0, err
	}
	version, err = c.objects.Put(ctx, c.fullKey(key), value, o)
	if err == nil {
		c.noteWritten(len(value))
	}
	return version, err
}

// Delete removes a key and returns the version of the deletion.
func (c *Client) Delete(ctx context.Context, key []byte, opts ...WriteOption) (version uint64, err error) {
	o, err := writeOptions("delete", opts)
	if err != nil {
		return 0, err
	}
	return c.objects.Delete(ctx, c.fullKey(key), o)
}

// PutMany stores the entries concurrently and returns their results in the same order.
func (c *Client) PutMany(ctx context.Context, entries []kvd.Entry, opts ...WriteOption) []kvd.WriteResult {
	batch := convert(entries, func(e kvd.Entry) kvd.Entry { return kvd.Entry{Key: c.fullKey(e.Key), Value: e.Value} })
	return c.countPuts(entries, writeMany(ctx, "put", c.objects.PutMany, batch, opts))
}

// DeleteMany is like [Client.PutMany], but each key is removed as by [Client.Delete].
func (c *Client) DeleteMany(ctx context.Context, keys [][]byte, opts ...WriteOption) []kvd.WriteResult {
	batch := convert(keys, func(key []byte) kvd.Entry { return kvd.Entry{Key: c.fullKey(key)} })
	return writeMany(ctx, "delete", c.objects.DeleteMany, batch, opts)
}

type batchFunc func(context.Context, []kvd.Entry, object.WriteOptions) []kvd.WriteResult

func writeMany(
	ctx context.Context, op string, run batchFunc, batch []kvd.Entry, opts []WriteOption,
) []kvd.WriteResult {
	o, err := writeOptions(op, opts)
	if err != nil {
		return slices.Repeat([]kvd.WriteResult{{Err: err}}, len(batch))
	}
	return run(ctx, batch, o)
}

// Writer streams a value of up to 5 TiB in bounded memory.
type Writer = object.Writer

// Mapped is the argument of Writer.WriteMapped.
type Mapped = object.Mapped

// ErrOvertaken is the [kvd.ErrOriginConflict] of a Writer without a cluster, if another writer has changed the key
// during the upload. The Writer's condition, if it has one, still holds, so writing the value again can succeed.
var ErrOvertaken = origin.ErrOvertaken

// Create returns a Writer for key.
func (c *Client) Create(ctx context.Context, key []byte, opts ...WriteOption) (*Writer, error) {
	o, err := writeOptions("put", opts)
	if err != nil {
		return nil, err
	}
	return c.countWrites(c.objects.Create(ctx, c.fullKey(key), o))
}

// A Reservation is the sole right to create a key, for a caller that must know of a conflict before it
// has the value. It excludes other Reservations of the key, but neither locks nor ordinary writes.
//
// The Client renews it like a lock. If the Client is closed or unreachable for the cluster's --lock-ttl,
// another can take it over. That fails the put for which it was made, and nothing else.
type Reservation = lock.Reservation

// Reserve reserves a key. It returns [kvd.ErrConflict] if the key exists or is reserved, even by this Client.
// The caller must pass the result to [Reserved], or release it; deferring Release is always safe.
func (c *Client) Reserve(ctx context.Context, key []byte) (*Reservation, error) {
	held, err := c.objects.Reserve(ctx, c.fullKey(key))
	if err != nil {
		return nil, fmt.Errorf("reserve: %w", err)
	}
	return held, nil
}

// Reserved is like [IfAbsent] for the put of the key that r reserves. The put ends r if it succeeds, and
// fails with [kvd.ErrLockLost] if r has ended.
func Reserved(r *Reservation) WriteOption {
	option := IfAbsent()
	option.reservation = r
	return option
}

// CheckKey returns the error with which a put of key would fail because of the key itself, such as
// [kvd.ErrKeyTooLong] or [kvd.ErrInvalidKey], or because the Client cannot write there. It sends no request.
func (c *Client) CheckKey(key []byte) error {
	if err := c.objects.CheckPut(c.fullKey(key)); err != nil {
		return err
	}
	return c.CheckBoundary(key)
}
