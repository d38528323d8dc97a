package core

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/read"
)

// Get reads a key into newly allocated memory.
func (c *Client) Get(ctx context.Context, key []byte, opts ...ReadOption) (kvd.Value, error) {
	return c.GetInto(ctx, key, nil, opts...)
}

// GetInto is like [Client.Get] but stores the value in dst[:cap(dst)] if it fits, and allocates otherwise.
func (c *Client) GetInto(ctx context.Context, key, dst []byte, opts ...ReadOption) (kvd.Value, error) {
	record, err := withReader(ctx, c, func(c *Client) (read.Record, error) {
		record, err := c.objects.Get(ctx, c.fullKey(key), dst, c.readOptions(opts))
		c.countGet(err, opts)
		return record, err
	})
	if err != nil {
		return kvd.Value{}, err
	}
	var v kvd.Value
	setValue(&v, &record)
	return v, nil
}

// GetMany reads the values of several items and returns their results in the same order.
func (c *Client) GetMany(ctx context.Context, items []kvd.Item, dst []byte, opts ...ReadOption) []kvd.Result {
	return batchWithReader(ctx, c, len(items), func(c *Client) []kvd.Result { return c.getMany(ctx, items, dst, opts) })
}

func (c *Client) getMany(ctx context.Context, items []kvd.Item, dst []byte, opts []ReadOption) []kvd.Result {
	batch := object.NewBatch()
	defer batch.Release()
	for i := range items {
		batch.Add(c.fullKey(items[i].Key), items[i].Handle, items[i].Version)
	}
	return c.countGets(newResults(c.objects.GetMany(ctx, batch, dst, c.readOptions(opts))), opts)
}

func newResults(found []read.Result) []kvd.Result {
	results := make([]kvd.Result, len(found))
	for i := range found {
		r := &found[i]
		if r.Err != nil {
			results[i].Err = r.Err
			continue
		}
		setValue(&results[i].Value, &r.Record)
		results[i].Offset = r.Offset
	}
	return results
}

// Items returns an item for each key, with which [Client.GetMany] reads the key's current value.
func Items(keys ...[]byte) []kvd.Item {
	items := make([]kvd.Item, len(keys))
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
		if o.consistency != kvd.DefaultConsistency {
			consistency = o.consistency
		}
	}
	if consistency == kvd.DefaultConsistency {
		return otherwise
	}
	return read.Consistency(min(consistency, kvd.Stale))
}

// setValue fills in a zero Value. Doing so in place saves a batch 3% over copying a returned Value.
func setValue(v *kvd.Value, r *read.Record) {
	v.Data = r.Data
	v.Version = r.Version
	if r.Expiry != 0 {
		v.Expires = time.UnixMilli(r.Expiry)
	}
}

// Reader reads one version of a value in bounded memory.
type Reader = object.Reader

// Open returns a Reader for the key's current value.
func (c *Client) Open(ctx context.Context, key []byte, opts ...ReadOption) (*Reader, error) {
	return withReader(ctx, c, func(c *Client) (*Reader, error) {
		r, err := c.objects.Open(ctx, c.fullKey(key), c.readOptions(opts).Consistency)
		if err != nil {
			c.countGet(err, opts)
			return nil, err
		}
		if c.countsGets(opts) {
			r.OnOutcome(func(err error) { c.countGet(err, nil) })
		}
		return r, nil
	})
}

// Stat describes a key's value.
func (c *Client) Stat(ctx context.Context, key []byte, opts ...ReadOption) (kvd.Info, error) {
	wanted := object.StatOptions{
		OriginAttributes: slices.ContainsFunc(opts, func(o ReadOption) bool { return o.attributes }),
		S3ETag:           slices.ContainsFunc(opts, func(o ReadOption) bool { return o.s3ETag }),
	}
	return withReader(ctx, c, func(c *Client) (kvd.Info, error) {
		return c.objects.Stat(ctx, c.fullKey(key), c.readOptions(opts).Consistency, wanted)
	})
}

// RegistersMemory reports whether the client has an RDMA device, without which RegisterMemory does nothing.
func (c *Client) RegistersMemory() bool {
	layers, err := c.backend.layers()
	if err != nil {
		return false
	}
	a, _ := layers.Cluster.Transports.Allocator()
	return a != nil
}

// RegisterMemory lets an RDMA device write directly to mem, which saves [Client.GetMany] a copy.
func (c *Client) RegisterMemory(mem []byte) (deregister func() error, err error) {
	layers, err := c.backend.layers()
	if err != nil { // the local cache is read through shared memory
		return func() error { return nil }, nil
	}
	a, name := layers.Cluster.Transports.Allocator()
	if a == nil || len(mem) == 0 {
		return func() error { return nil }, nil
	}
	sink, err := a.RegisterSink(mem)
	if err != nil {
		return nil, fmt.Errorf("%w: register %d bytes for %s: %w", kvd.ErrExhausted, len(mem), name, err)
	}
	return sink.Free, nil
}
