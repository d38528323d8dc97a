package client

import (
	"context"
	"io"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Put stores a value and returns its version. It returns [ErrConflict] if a precondition fails or
// an immutable key has a different value. After [ErrOutcomeUnknown] the write may have been
// applied; after [ErrUnavailable], [ErrExhausted] or [ErrInvalid] it was not.
//
// The value may have any size. To stream it, use [Client.Create].
func (c *Client) Put(ctx context.Context, key, value []byte, opts ...WriteOption) (version uint64, err error) {
	return c.core.Put(ctx, key, value, unwrap(opts)...)
}

// Delete removes a key and returns the version of the deletion. It returns [ErrNotFound] if the key
// does not exist, and otherwise the same errors as [Client.Put]. Any option but [IfVersion] with a nonzero
// version is [ErrInvalid].
func (c *Client) Delete(ctx context.Context, key []byte, opts ...WriteOption) (version uint64, err error) {
	return c.core.Delete(ctx, key, unwrap(opts)...)
}

// PutMany stores the Value of each item under its Key, concurrently, and returns their results in the same
// order. The batch is not atomic: each item succeeds or fails like a [Client.Put] with opts. Items with the
// same key are written in order. The other fields of an item are ignored.
//
// PutMany bounds the data in flight and waits for overloaded nodes, so a batch may have any size.
// If ctx has no deadline, Config.CallTimeout applies to each write.
func (c *Client) PutMany(ctx context.Context, items []Item, opts ...WriteOption) []Result {
	entries := convert(items, func(it *Item) kvd.Entry { return kvd.Entry{Key: it.Key, Value: it.Value} })
	return writeResults(c.core.PutMany(ctx, entries, unwrap(opts)...), func(i int) []byte { return items[i].Key })
}

// DeleteMany is like [Client.PutMany], but each key is removed as by [Client.Delete].
func (c *Client) DeleteMany(ctx context.Context, keys [][]byte, opts ...WriteOption) []Result {
	return writeResults(c.core.DeleteMany(ctx, keys, unwrap(opts)...), func(i int) []byte { return keys[i] })
}

// writeResults is like readResults for a batch of writes.
func writeResults(written []kvd.WriteResult, key func(i int) []byte) []Result {
	results := make([]Result, len(written))
	for i, w := range written {
		results[i].Key = key(i)
		results[i].Version = w.Version
		results[i].Err = w.Err
	}
	return results
}

// DeletePrefix removes the keys with the given prefix, and returns how many it has removed. It is not atomic:
// keys that are written during the call may remain, and after an error some keys are gone and others are not.
// It is safe to repeat. The count is exact even after an error, unless that is [ErrOutcomeUnknown]. If ctx has no
// deadline, Config.CallTimeout applies to each request. DeletePrefix needs the rights to read and to write.
//
// With an origin, it removes one key at a time, from the newest to the oldest, so that a checkpoint loses its
// completion marker before its data. It stops with [ErrConflict] at a key that was rewritten during the call.
// Names that [Client.List] omits remain.
//
// The prefix is not a directory: "step-1" also matches "step-10/model", whereas "step-1/" does not. An empty
// prefix is [ErrInvalid], because it is usually a mistake that would remove everything.
func (c *Client) DeletePrefix(ctx context.Context, prefix []byte) (deleted int64, err error) {
	return c.core.DeletePrefix(ctx, prefix)
}

// IfSourceVersion makes [Client.Copy] or [Client.Rename] fail with [ErrConflict] unless the source
// has the given version when it is read. Zero matches any version. Other calls return [ErrInvalid].
func IfSourceVersion(version uint64) WriteOption { return WriteOption{core.IfSourceVersion(version)} }

// Copy stores the current value of src under dst, and describes the result as [Writer.Info] does.
// A large value is not moved: both keys share its chunks, which count once against the storage
// quota. Later writes to one key do not affect the other.
//
// The copy has the source's attributes and expiry time unless opts set them. All options but
// [IfSourceVersion] apply to dst. Copying a key onto itself changes its attributes atomically:
// if another write intervenes, Copy starts over instead of undoing that write.
//
// A value that only the origin has is copied inside the origin.
// If another program changes src there before that, the copy is lost: reading it gives [ErrChanged], and
// uploads stop until "kvctl resolve". A copy onto itself that sets no attribute changes only the
// modification time, and only in the cluster.
//
// Copy reads src and then writes dst, each atomically. It returns [ErrNotFound] if src does not
// exist, and otherwise the same errors as [Client.Put].
func (c *Client) Copy(ctx context.Context, src, dst []byte, opts ...WriteOption) (Info, error) {
	return described(c.core.Copy(ctx, src, dst, unwrap(opts)...))
}

// Rename is like [Client.Copy], but also keeps the modification time, and then deletes
// src unless it has been written to in the meantime, in the cluster or in its origin.
//
// It is atomic at dst but not across both keys: readers can find the value under both, and a client
// that dies between the steps leaves it under both. It is never under neither.
//
// Rename returns [ErrInvalid] if the keys are equal or the namespace is immutable. If it wrote dst but failed to
// delete src, it describes dst and returns [ErrSourceRemains].
func (c *Client) Rename(ctx context.Context, src, dst []byte, opts ...WriteOption) (Info, error) {
	return described(c.core.Rename(ctx, src, dst, unwrap(opts)...))
}

// Append adds data to the end of a key's value, or creates the key, and describes the result as
// [Writer.Info] does. It is atomic: if another write intervenes, Append starts over, unless
// [IfVersion] or [IfAbsent] forbids that. See [Client.OpenAppend] for what is kept and moved.
func (c *Client) Append(ctx context.Context, key, data []byte, opts ...WriteOption) (Info, error) {
	return described(c.core.Append(ctx, key, data, unwrap(opts)...))
}

// OpenAppend is like [Client.Create], but the Writer starts with the key's current value, if any.
// It fails with [ErrConflict], at the latest in Close, if the key is written to in the meantime.
//
// An origin gets the newest version of an appended value about every 30 seconds, and at once for a flush or a
// later delete. Later puts of other keys do not wait for it.
//
// The value keeps its attributes and expiry time unless opts set them. The bytes of a
// large value are not moved, except that a run of small appends is rewritten as one piece from time
// to time, which moves at most 64 MiB.
func (c *Client) OpenAppend(ctx context.Context, key []byte, opts ...WriteOption) (*Writer, error) {
	return wrap[Writer](c.core.OpenAppend(ctx, key, unwrap(opts)...))
}

// A Writer streams a value of any size in bounded memory. Nothing is visible until Close, which
// replaces the key's value atomically. After any error the Writer is aborted and Close returns that
// error. A Writer is not safe for concurrent use.
type Writer struct{ core *core.Writer }

// Create returns a Writer for key. The caller must call Close or Abort; deferring Abort is always
// safe. Preconditions and the TTL apply at Close, although a conflict may be reported earlier.
//
// ctx covers the whole write. If it has no deadline, the write continues for as long as it makes
// progress.
func (c *Client) Create(ctx context.Context, key []byte, opts ...WriteOption) (*Writer, error) {
	return wrap[Writer](c.core.Create(ctx, key, unwrap(opts)...))
}

// Write implements [io.Writer].
func (w *Writer) Write(p []byte) (n int, err error) { return w.core.Write(p) }

// CopyRange appends the n bytes at offset off of the value that r reads. It does not change r's
// position, and r may be closed as soon as CopyRange returns.
//
// If r reads a large value of the Writer's namespace, no bytes move: the new value shares its
// chunks. All chunks that were written along with a shared one are kept, and count against the
// storage quota, for as long as the new value exists. Any other source is read and written.
func (w *Writer) CopyRange(r *Reader, off, n int64) error { return w.core.CopyRange(r.core, off, n) }

// Size returns the length in bytes of the value so far.
func (w *Writer) Size() int64 { return w.core.Size() }

// ReadFrom implements [io.ReaderFrom]. An error from r aborts the Writer, so that a truncated value
// cannot be committed.
func (w *Writer) ReadFrom(r io.Reader) (int64, error) { return w.core.ReadFrom(r) }

// Close commits the value. It returns the same errors as [Client.Put], or [fs.ErrClosed] if the
// Writer was already committed or Abort was called.
func (w *Writer) Close() error { return w.core.Close() }

// Info returns the size, version, ETag and digest of the value after a successful Close.
func (w *Writer) Info() Info { return infoOf(w.core.Info()) }

// Abort discards the data and leaves the key unchanged. It does nothing after Close.
func (w *Writer) Abort() { w.core.Abort() }

// A Backlog describes writes and deletes that the origin does not have yet.
type Backlog struct {
	Changes    int64         // the number of writes and deletes
	Bytes      int64         // their size
	SentBytes  int64         // the part of Bytes sent ahead as parts of large values
	Age        time.Duration // of the oldest
	Limit      int64         // the namespace's dirty limit, in bytes
	BlockedKey string        // the key of the oldest change that is failing
	Err        error         // why it fails, or nil
	Loss       error         // an ErrPossibleLoss that has not been acknowledged, or nil

	// The next two describe the namespace's whole life.
	Replaced     int64  // other programs' objects that it overwrote or deleted
	LastReplaced string // the key of the latest
}

// Backlog describes all dirty writes and deletes in the Client's namespace.
func (c *Client) Backlog(ctx context.Context) (Backlog, error) {
	backlog, err := c.core.Backlog(ctx)
	return Backlog(backlog), err
}

// Flush waits until the origin has every write and delete under prefix that was acknowledged before the
// call. That includes those of other clients, whatever their grants, so the Client need not be writable.
// Without an origin, or at a revision, it returns nil at once.
//
// If progress is not nil, Flush calls it several times per second with what it still waits for.
//
// Flush waits through an outage of the origin until ctx is done. It fails as soon as a change meets an
// obstacle that needs an operator: [ErrOriginConflict], [ErrOriginDenied], [ErrOriginFull], another
// [ErrOrigin] or [ErrValueLost]. The changes stay queued. Flush also returns ErrOriginConflict if an operator
// discards a change that it waits for.
//
// If writes under prefix were lost since the Client was opened, Flush returns [ErrFenced] at once. For an
// earlier loss that has not been acknowledged, it waits for the other changes and then returns
// [ErrPossibleLoss]. With Config.Writable it ignores earlier rollbacks, so that a job can restart unattended.
func (c *Client) Flush(ctx context.Context, prefix []byte, progress func(Backlog)) error {
	if progress == nil {
		return c.core.Flush(ctx, prefix, nil)
	}
	return c.core.Flush(ctx, prefix, func(b kvd.Backlog) { progress(Backlog(b)) })
}
