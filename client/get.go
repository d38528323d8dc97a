package client

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/read"
)

// Get reads a key into newly allocated memory. It returns [ErrNotFound] if the key does not exist
// and [ErrUnavailable] if the read does not complete before the deadline. To read a large value in
// bounded memory, use [Client.Open].
func (c *Client) Get(ctx context.Context, key []byte, opts ...ReadOption) (Value, error) {
	return c.GetInto(ctx, key, nil, opts...)
}

// GetInto is like [Client.Get] but stores the value in dst[:cap(dst)] if it fits, and allocates
// otherwise. A one-sided read does not allocate if the key's location is known and dst is large
// enough. The caller must not access dst during the call.
func (c *Client) GetInto(ctx context.Context, key, dst []byte, opts ...ReadOption) (Value, error) {
	record, err := c.objects.Get(ctx, c.fullKey(key), dst, c.readOptions(opts))
	if err != nil {
		return Value{}, err
	}
	var v Value
	v.set(&record)
	return v, nil
}

// GetMany reads the values of several items and returns their results in the same order. It batches
// the READs to each node and shares one quorum check among the keys of a shard. The result is not a
// snapshot: the consistency guarantee applies to each key separately.
//
// The items come from [Items] or from [Client.List]. An item with a Handle names one version of an
// origin object, which is read without looking up its key again. If that version is neither cached
// nor in the origin any more, its result is [ErrChanged]. For any other item, GetMany reads the
// current value of its Key.
//
// If dst is nil, each value is allocated. Otherwise all values are stored in dst, which may be a
// pinned tensor or a shared mapping, and each Value.Data aliases dst at Result.Offset. Values are
// packed without padding in the order of the items, so the sum of their sizes is enough space. An
// item that fails takes none. If dst is too small, some items fail with a [*TooSmallError]. Bytes of
// dst that belong to no result are undefined.
//
// Large values are read straight into dst; see [Client.RegisterMemory]. Nothing is written to dst
// after the call returns. To guarantee this, each node that hangs may delay the call by up to 250 ms
// after ctx is done.
func (c *Client) GetMany(ctx context.Context, items []Item, dst []byte, opts ...ReadOption) []Result {
	batch := object.NewBatch()
	defer batch.Release()
	for i := range items {
		batch.Add(c.fullKey(items[i].Key), items[i].Handle, items[i].Version)
	}
	return newResults(c.objects.GetMany(ctx, batch, dst, c.readOptions(opts)))
}

func newResults(found []read.Result) []Result {
	results := make([]Result, len(found))
	for i := range found {
		r := &found[i]
		if r.Err != nil {
			results[i].Err = r.Err
			continue
		}
		results[i].Value.set(&r.Record)
		results[i].Offset = r.Offset
	}
	return results
}

// Items returns an item for each key, with which [Client.GetMany] reads the key's current value. The
// items alias the keys.
func Items(keys ...[]byte) []Item {
	items := make([]Item, len(keys))
	for i, key := range keys {
		items[i].Key = key
	}
	return items
}

func (c *Client) readOptions(opts []ReadOption) read.Options {
	return read.Options{Consistency: c.consistency(opts, c.objects.DefaultConsistency())}
}

// consistency returns the level that the options or the configuration ask for, if any.
func (c *Client) consistency(opts []ReadOption, otherwise read.Consistency) read.Consistency {
	consistency := c.cfg.Consistency
	for _, o := range opts {
		if o.consistency != DefaultConsistency {
			consistency = o.consistency
		}
	}
	if consistency == DefaultConsistency {
		return otherwise
	}
	return read.Consistency(min(consistency, Stale))
}

// set fills in a zero Value. Doing so in place saves a batch 3% over copying a returned Value.
func (v *Value) set(r *read.Record) {
	v.Data = r.Data
	v.Version = r.Version
	if r.Expiry != 0 {
		v.Expires = time.UnixMilli(r.Expiry)
	}
}
