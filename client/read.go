package client

import (
	"context"
	"errors"
	"io"
	"iter"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Get reads a key into newly allocated memory. It returns [ErrNotFound] if the key does not exist
// and [ErrUnavailable] if the read does not complete before the deadline. To read a large value in
// bounded memory, use [Client.Open]. For its time, ETag and attributes, use [Client.Stat].
func (c *Client) Get(ctx context.Context, key []byte, opts ...ReadOption) (Item, error) {
	return c.GetInto(ctx, key, nil, opts...)
}

// GetInto is like [Client.Get] but stores the value in dst[:cap(dst)] if it fits, and allocates
// otherwise. A one-sided read does not allocate if the key's location is known and dst is large
// enough. The caller must not access dst during the call.
func (c *Client) GetInto(ctx context.Context, key, dst []byte, opts ...ReadOption) (Item, error) {
	v, err := c.core.GetInto(ctx, key, dst, readOptions(opts)...)
	if err != nil {
		return Item{}, err
	}
	item := Item{Key: key}
	item.setValue(&v)
	return item, nil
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
// pinned tensor or a shared mapping, and each result's Value aliases dst. Values are packed without
// padding in the order of the items, so the sum of their sizes is enough space. An item that fails takes
// none. If dst is too small, some items fail with [ErrTooSmall]. Bytes of dst that belong to no result
// are undefined.
//
// Large values are read straight into dst; see [Client.RegisterMemory]. Nothing is written to dst
// after the call returns. To guarantee this, each node that hangs may delay the call by up to 250 ms
// after ctx is done.
func (c *Client) GetMany(ctx context.Context, items []Item, dst []byte, opts ...ReadOption) []Result {
	wanted := convert(items, func(it *Item) kvd.Item {
		return kvd.Item{Key: it.Key, Version: it.Version, Handle: it.Handle}
	})
	found := c.core.GetMany(ctx, wanted, dst, readOptions(opts)...)
	return readResults(found, func(i int) []byte { return items[i].Key })
}

// readResults returns the public form of a batch's results. key returns the key of each.
func readResults(found []kvd.Result, key func(i int) []byte) []Result {
	results := make([]Result, len(found))
	for i := range found {
		r := &results[i]
		r.Key = key(i)
		r.Err = found[i].Err
		if r.Err == nil {
			r.setValue(&found[i].Value)
		} else if tooSmall, ok := errors.AsType[*kvd.TooSmallError](r.Err); ok {
			r.Size = int64(tooSmall.Size)
		}
	}
	return results
}

// Items returns an item for each key, with which [Client.GetMany] reads the key's current value. The
// items alias the keys.
func Items(keys ...[]byte) []Item {
	return convert(keys, func(key *[]byte) Item { return Item{Key: *key} })
}

// GetRanges is like [Client.GetMany] for parts of values, such as the samples in tar files. It looks up
// each key once, batches the READs to each node, and transfers only the 32 KiB blocks that the ranges overlap.
// All ranges of a key come from one version. To read the same version in every call, use [Client.At].
//
// A range that is not entirely within its value fails with [ErrInvalid]. If dst is not nil and no range
// fails, they are stored in it back to back and in order. A result's Value and Size are those of the range.
func (c *Client) GetRanges(ctx context.Context, ranges []Range, dst []byte, opts ...ReadOption) []Result {
	found := c.core.GetRanges(ctx, unwrapRanges(ranges), dst, readOptions(opts)...)
	return readResults(found, func(i int) []byte { return ranges[i].Key })
}

// A Range is the Length bytes at Offset in a key's value.
type Range struct {
	Key            []byte
	Offset, Length int64
}

func unwrapRanges(ranges []Range) []kvd.Range {
	return convert(ranges, func(r *Range) kvd.Range { return kvd.Range(*r) })
}

// Prefetch makes the nodes fetch from the origin the ranges that they lack, in order, and waits until they
// have. It continues after a range has failed, and returns the first error. A job whose data exceeds the cache
// calls it for what it will read next, after a [Client.Release] of what it has read.
//
// Unlike a read, Prefetch evicts chunks of the namespace that are in use if there is no other room. Unlike
// [Client.Warm], it takes no more from other namespaces than a read would, so a read-only token suffices.
func (c *Client) Prefetch(ctx context.Context, ranges []Range) error {
	return c.core.Prefetch(ctx, unwrapRanges(ranges))
}

// Release makes the chunks that the ranges overlap the first that the nodes evict when they need room. It
// removes nothing. A later read or Prefetch of a chunk undoes it. A read-only token suffices.
func (c *Client) Release(ctx context.Context, ranges []Range) error {
	return c.core.Release(ctx, unwrapRanges(ranges))
}

// List iterates over the keys with the given prefix in byte order, stopping after the first error. An empty
// prefix selects all keys. To scan the range from start up to, but not including, end:
//
//	for item, err := range c.List(ctx, nil, client.StartAt(start), client.EndBefore(end)) {
//		if err != nil {
//			return err
//		}
//		fmt.Printf("%s = %s\n", item.Key, item.Value)
//	}
//
// Unless the consistency is Stale, the result reflects every write that completed before the
// iteration began. It is not a snapshot: keys written during the iteration may or may not appear.
//
// Keys are fetched in pages of 1000 or more, or the [Limit] if that is lower. A page costs one
// request to each node, so Limit(1) is a cheap test of whether any key has the prefix. If ctx has no
// deadline, Config.CallTimeout applies to each page.
//
// Pages hold only keys. Unless [KeysOnly] is set, the values are read as by [Client.GetMany], a few
// MiB at a time, as the iteration reaches them.
//
// With an origin, List asks the origin, and shows the namespace's writes and deletes on top of
// that. It stores nothing in the cluster, and its items have no Handle. A view from [Client.At] lists
// its revision instead. Names that kvd cannot serve are always omitted; see [CountSkipped].
//
// An origin's directory markers, which are empty objects whose keys end in a slash, are listed only with
// a Delimiter or by a writable Client, and never by a view from [Client.At].
func (c *Client) List(ctx context.Context, prefix []byte, opts ...ListOption) iter.Seq2[Item, error] {
	unwrapped := convert(opts, func(o *ListOption) core.ListOption { return (*o).listOption() })
	return func(yield func(Item, error) bool) {
		for it, err := range c.core.List(ctx, prefix, unwrapped...) {
			if !yield(itemOf(&it), err) {
				return
			}
		}
	}
}

// Skipped describes the names in an origin that a listing omits because kvd cannot serve them: names that are
// not valid keys, symbolic links that cannot be followed, and special files. Directory markers do not count,
// and a directory may count as one name.
type Skipped struct {
	Count   int64
	Example string // names one of them, and says why it is omitted
}

// RegisterMemory lets an RDMA device write directly to mem, which saves [Client.GetMany] a
// copy. It does nothing if the Client uses no device. mem must be outside the Go heap and stay
// mapped until deregister is called. Do not call deregister while a read into mem is in progress.
//
// It returns [ErrExhausted] if the memory cannot be pinned. Reads into mem still work in that case.
func (c *Client) RegisterMemory(mem []byte) (deregister func() error, err error) {
	return c.core.RegisterMemory(mem)
}

// A Reader reads one version of a value in bounded memory. If that version is gone, reads fail with
// [ErrChanged] instead of continuing in another.
//
// An origin's object is gone once it has been replaced or deleted there, except for the parts that are cached.
// A value that the cluster stores is kept until Close, even if its key is overwritten or deleted, unless the
// Client cannot reach the key's shard for half a minute, or a read-only token has too many replaced values open.
//
// A read transfers only the 32 KiB blocks that it overlaps. Where reads add up to a long range, even
// with seeks between them, the Reader also reads ahead, by a distance that grows with that range. So it does
// if they keep skipping gaps that the origin can send in less time than a request takes. The memory
// for that comes from Config.ReadAheadBytes and is returned when the Reader is idle, so an open
// Reader costs almost nothing.
//
// With an origin, a miss loads the whole chunk of about 1 MiB, so that it can be cached. The
// exception is a small, isolated read of an object of 64 MiB or more, if it is the first to miss the
// chunk. It gets only its own bytes from the origin.
//
// ReadAt may be called concurrently with any method. The other methods share a
// position and must not be called concurrently with each other.
type Reader struct{ core *core.Reader }

// Open returns a Reader for the key's current value. The caller must close it. ctx covers all
// reads; if it has no deadline, Config.CallTimeout applies to each chunk.
func (c *Client) Open(ctx context.Context, key []byte, opts ...ReadOption) (*Reader, error) {
	return wrap[Reader](c.core.Open(ctx, key, readOptions(opts)...))
}

// Info returns the metadata of the value being read.
func (r *Reader) Info() Info { return infoOf(r.core.Info()) }

// Stat is like Info, but includes the attributes of an origin object; see [WithAttributes]. Reading the
// start of the object first saves a request to the origin.
func (r *Reader) Stat(ctx context.Context) (Info, error) { return described(r.core.Stat(ctx)) }

// Size returns the length of the value in bytes.
func (r *Reader) Size() int64 { return r.core.Size() }

// ReadAt implements [io.ReaderAt]. It reads the chunks of the range in parallel.
func (r *Reader) ReadAt(p []byte, off int64) (int, error) { return r.core.ReadAt(p, off) }

// Read implements [io.Reader]. It fills p unless it fails or reaches the end of the value.
func (r *Reader) Read(p []byte) (int, error) { return r.core.Read(p) }

// WriteTo implements [io.WriterTo]. It passes chunks to w without copying them.
func (r *Reader) WriteTo(w io.Writer) (int64, error) { return r.core.WriteTo(w) }

// Seek implements [io.Seeker]. Seeking past the end is allowed; reads then return [io.EOF].
func (r *Reader) Seek(offset int64, whence int) (int64, error) { return r.core.Seek(offset, whence) }

// Close stops reading ahead and releases the Reader's memory. It always returns nil.
func (r *Reader) Close() error { return r.core.Close() }

// Stat describes a key's value. It transfers no value larger than 32 KiB and loads none from disk. It
// returns the same errors as [Client.Get].
func (c *Client) Stat(ctx context.Context, key []byte, opts ...StatOption) (Info, error) {
	unwrapped := convert(opts, func(o *StatOption) core.ReadOption { return (*o).statOption() })
	return described(c.core.Stat(ctx, key, unwrapped...))
}
