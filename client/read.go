package client

import (
	"context"
	"errors"
	"io"
	"iter"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Get reads a key's value into newly allocated memory, which the caller owns. It returns
// [ErrNotFound] if the key does not exist, and [ErrUnavailable] if the read does not complete
// before the deadline.
//
// To read a large value in bounded memory, use [Client.Open]. To get a value's modification time,
// ETag and attributes, use [Client.Stat].
func (c *Client) Get(ctx context.Context, key []byte, opts ...ReadOption) (Item, error) {
	return c.GetInto(ctx, key, nil, opts...)
}

// GetInto is like [Client.Get], but stores the value in dst[:cap(dst)] if the value fits. The
// returned Value then aliases dst. If the value does not fit, GetInto allocates memory for it. The
// caller must not access dst during the call.
//
// A one-sided read, which reads directly from a node's memory, does not allocate if the Client
// already knows the key's location and dst is large enough.
func (c *Client) GetInto(ctx context.Context, key, dst []byte, opts ...ReadOption) (Item, error) {
	v, err := c.core.GetInto(ctx, key, dst, readOptions(opts)...)
	if err != nil {
		return Item{}, err
	}
	item := Item{Key: key}
	item.setValue(&v)
	return item, nil
}

// GetMany reads the values of several items, and returns one result for each item, in the same
// order. It batches the reads to each node, and shares one quorum check among the keys of a shard.
// The results are not a snapshot, because the consistency guarantee applies to each key separately.
// For example, if another client writes "a" and then "b" during the call, the results may have the
// old "a" and the new "b".
//
// The items come from [Items] or from [Client.List]. An item that has a Handle names one version of
// an origin's object, and GetMany reads that version without looking up the key again. If the
// version is neither cached nor in the origin any more, the item fails with [ErrChanged]. For an
// item without a Handle, GetMany reads the current value of the item's Key.
//
// If dst is nil, GetMany allocates memory for each value. Otherwise it stores all values in dst,
// which may be a pinned tensor or a shared mapping, and each result's Value aliases dst. The values
// are packed in the order of the items, without padding, so dst only needs to be as large as the
// sum of their sizes. For example, values of 3 and 5 bytes are stored in dst[0:3] and dst[3:8]. An
// item that fails takes no space. If dst is too small, some items fail with [ErrTooSmall]. The
// bytes of dst that belong to no result are undefined.
//
// Large values are read directly into dst; see [Client.RegisterMemory]. Nothing is written to dst
// after the call returns. To guarantee this, GetMany may have to wait after ctx is done, for up to
// 250 ms for each node that hangs.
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

// Items returns one item for each key. Pass the items to [Client.GetMany] to read the keys' current
// values. The items alias the keys instead of copying them.
func Items(keys ...[]byte) []Item {
	return convert(keys, func(key *[]byte) Item { return Item{Key: *key} })
}

// GetRanges is like [Client.GetMany], but reads parts of values, such as the samples in tar files.
// It looks up each key once, batches the reads to each node, and transfers only the 32 KiB blocks
// that the ranges overlap. Within one call, all ranges of a key come from the same version. To read
// the same version in every call, use a view from [Client.At].
//
// A range that is not entirely within its value fails with [ErrInvalid]. For example, 20 bytes at
// offset 90 of a 100-byte value are an error, not a short read. If dst is not nil and no range
// fails, the ranges are stored in dst back to back and in order. A result's Value and Size describe
// the range, not the whole value.
func (c *Client) GetRanges(ctx context.Context, ranges []Range, dst []byte, opts ...ReadOption) []Result {
	found := c.core.GetRanges(ctx, unwrapRanges(ranges), dst, readOptions(opts)...)
	return readResults(found, func(i int) []byte { return ranges[i].Key })
}

// A Range is the part of a key's value that starts at byte Offset and is Length bytes long.
type Range struct {
	Key            []byte
	Offset, Length int64
}

func unwrapRanges(ranges []Range) []kvd.Range {
	return convert(ranges, func(r *Range) kvd.Range { return kvd.Range(*r) })
}

// Prefetch makes the nodes fetch from the origin the ranges that are not cached, in order, and
// waits until the nodes have finished. If a range fails, Prefetch continues with the other ranges,
// and then returns the first error. A job whose data is larger than the cache calls
// [Client.Release] for the data that it has read, and then Prefetch for the data that it will read
// next.
//
// If the cache has no other room, Prefetch evicts chunks of the same namespace even if they are in
// use, which a read does not do. Unlike [Client.Warm], Prefetch takes no more space from other
// namespaces than a read would, so a read-only token is enough.
func (c *Client) Prefetch(ctx context.Context, ranges []Range) error {
	return c.core.Prefetch(ctx, unwrapRanges(ranges))
}

// Release marks the chunks that the ranges overlap, so that the nodes evict these chunks first when
// they need room. Release itself removes nothing, and a later read or Prefetch of a chunk clears
// the chunk's mark. A read-only token is enough.
func (c *Client) Release(ctx context.Context, ranges []Range) error {
	return c.core.Release(ctx, unwrapRanges(ranges))
}

// List iterates over the keys with the given prefix, in byte order. The iteration stops after the
// first error. An empty prefix selects all keys. To scan the range from start up to, but not
// including, end:
//
//	for item, err := range c.List(ctx, nil, client.StartAt(start), client.EndBefore(end)) {
//		if err != nil {
//			return err
//		}
//		fmt.Printf("%s = %s\n", item.Key, item.Value)
//	}
//
// Unless the consistency is Stale, the listing reflects every write that completed before the
// iteration began. The listing is not a snapshot: keys that are written during the iteration may or
// may not appear.
//
// List fetches keys in pages of 1000 or more, or in pages of the [Limit] if the limit is lower. A
// page costs one request to each node, so Limit(1) is a cheap way to test whether any key has the
// prefix. A long listing without a limit fetches one page ahead of the iteration. If ctx has no
// deadline, Config.CallTimeout applies to each page.
//
// Unless [KeysOnly] is set, values of up to 1 KiB usually arrive with their page. List reads the
// other values as [Client.GetMany] does, a few MiB at a time, when the iteration reaches them.
//
// In a namespace with an origin, List asks the origin for a listing, and applies the namespace's
// own writes and deletes to the result. For example, a key that was just deleted is omitted even if
// the origin still has the object. Such a listing stores nothing in the cluster, and its items have
// no Handle. A view from [Client.At] lists its revision instead of the origin. Names that kvd
// cannot serve are always omitted; see [CountSkipped].
//
// An origin may have directory markers, which are empty objects whose keys end in a slash, such as
// "logs/". List returns these markers only if it has a Delimiter or the Client is writable. A view
// from [Client.At] never returns them.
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

// Skipped describes the names in an origin that a listing omits because kvd cannot serve them.
// These are names that are not valid keys, symbolic links that cannot be followed, and special
// files. Directory markers are not counted, and a whole omitted directory may count as one name.
type Skipped struct {
	Count   int64
	Example string // one omitted name, and the reason why it is omitted
}

// RegisterMemory lets an RDMA device write directly to mem, which saves a copy when
// [Client.GetMany] reads into mem. It does nothing if the Client uses no RDMA device.
//
// mem must be outside the Go heap. For example, it may come from mmap, but not from make. It must
// stay mapped until the caller calls deregister. Do not call deregister while a read into mem is in
// progress.
//
// RegisterMemory returns [ErrExhausted] if the memory cannot be pinned. Reads into mem still work
// in that case.
func (c *Client) RegisterMemory(mem []byte) (deregister func() error, err error) {
	return c.core.RegisterMemory(mem)
}

// A Reader reads one version of a value in bounded memory. If that version is no longer available,
// reads fail with [ErrChanged]. A Reader never continues in another version.
//
// Once an origin's object has been replaced or deleted in the origin, only its cached parts remain
// available. In contrast, the cluster keeps a value that it stores itself until the Reader is
// closed, even if the key is overwritten or deleted. However, the cluster may drop
// the value if the Client cannot reach the key's shard for half a minute, or for a few seconds while
// the nodes' drives are nearly full, or if a read-only token has too many replaced values open.
//
// A read transfers only the 32 KiB blocks that it overlaps. When several reads add up to a long
// range, even with seeks between them, the Reader also reads ahead, and the longer the range, the
// further it reads ahead. It also reads ahead if the reads keep skipping small gaps, which the
// origin can send in less time than another request would take. The memory for reading ahead counts
// against Config.ReadAheadBytes. An idle Reader returns this memory, so keeping a Reader open costs
// almost nothing.
//
// In a namespace with an origin, a cache miss loads the whole chunk of about 1 MiB, so that the
// chunk can be cached. The exception is a small, isolated read of an object of 64 MiB or more. If
// such a read is the first to miss its chunk, only the requested bytes are fetched from the origin.
//
// ReadAt may be called concurrently with any method. The other methods share a position, and must
// not be called concurrently with each other.
type Reader struct{ core *core.Reader }

// Open returns a Reader for the key's current value. The caller must close the Reader. ctx applies
// to all of the Reader's reads, not only to Open. If ctx has no deadline, Config.CallTimeout
// applies to each chunk.
func (c *Client) Open(ctx context.Context, key []byte, opts ...ReadOption) (*Reader, error) {
	return wrap[Reader](c.core.Open(ctx, key, readOptions(opts)...))
}

// Info returns the metadata of the value being read.
func (r *Reader) Info() Info { return infoOf(r.core.Info()) }

// Stat is like Info, but also returns the attributes of an origin's object; see [WithAttributes].
// To save a request to the origin, read the start of the object before calling Stat.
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

// Stat describes a key's value. It never transfers a value that is larger than 32 KiB, and never
// loads a value from disk. It returns the same errors as [Client.Get].
func (c *Client) Stat(ctx context.Context, key []byte, opts ...StatOption) (Info, error) {
	unwrapped := convert(opts, func(o *StatOption) core.ReadOption { return (*o).statOption() })
	return described(c.core.Stat(ctx, key, unwrapped...))
}
