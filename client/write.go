package client

import (
	"context"
	"io"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Put stores a value under a key, and returns the value's version. The value may have up to 5 TiB.
// To stream a value instead of holding it in memory, use [Client.Create].
//
// Put returns [ErrConflict] if a precondition such as [IfVersion] fails, or if the key is immutable
// and has a different value. After [ErrOutcomeUnknown], the write may or may not have been applied.
// After [ErrUnavailable], [ErrExhausted] or [ErrInvalid], the write was not applied.
func (c *Client) Put(ctx context.Context, key, value []byte, opts ...WriteOption) (version uint64, err error) {
	return c.core.Put(ctx, key, value, unwrap(opts)...)
}

// Delete removes a key and returns the version of the deletion. It returns [ErrNotFound] if the key
// does not exist. Its other errors are the same as for [Client.Put].
//
// The only option that Delete accepts is [IfVersion] with a nonzero version. Any other option, such
// as [TTL] or [IfAbsent], makes it return [ErrInvalid].
func (c *Client) Delete(ctx context.Context, key []byte, opts ...WriteOption) (version uint64, err error) {
	return c.core.Delete(ctx, key, unwrap(opts)...)
}

// PutMany stores the Value of each item under the item's Key, and ignores the item's other fields.
// It writes the items concurrently, and returns one result for each item, in the same order. The
// batch is not atomic: each item succeeds or fails like a [Client.Put] with opts, so check the Err
// of every result. Items with the same key are written in order.
//
// PutMany limits the data in flight and waits for overloaded nodes, so a batch may have any size.
// If ctx has no deadline, Config.CallTimeout applies to each write.
func (c *Client) PutMany(ctx context.Context, items []Item, opts ...WriteOption) []Result {
	entries := convert(items, func(it *Item) kvd.Entry { return kvd.Entry{Key: it.Key, Value: it.Value} })
	return writeResults(c.core.PutMany(ctx, entries, unwrap(opts)...), func(i int) []byte { return items[i].Key })
}

// DeleteMany is like [Client.PutMany], but removes each key as [Client.Delete] does.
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

// DeletePrefix removes the keys with the given prefix, and returns how many keys it has removed.
// An empty prefix returns [ErrInvalid], because it is usually a mistake that would remove
// everything.
//
// In a namespace with an origin, keys are paths. DeletePrefix there removes nothing, and returns
// ErrInvalid, if the prefix ends in a letter or digit and matches a key outside the directory of
// that name. For example, it refuses "step-1" if "step-10/model" exists. Pass "step-1/" to remove
// the directory, or call [Client.DeleteLiteralPrefix]. In other namespaces, every prefix is literal.
//
// DeletePrefix is not atomic. Keys that are written during the call may remain, and after an error
// some keys are gone and others are not. It is safe to repeat the call. The count is exact even
// after an error, unless the error is [ErrOutcomeUnknown]. If ctx has no deadline,
// Config.CallTimeout applies to each request. DeletePrefix needs permission both to read and to
// write.
//
// In a namespace with an origin, DeletePrefix removes the keys from the newest to the oldest. Only
// keys that were written concurrently are removed concurrently. A checkpoint thus loses its
// completion marker before it loses any of its data. If DeletePrefix reaches a key that was
// rewritten during the call, it stops with [ErrConflict]. It does not remove the names that
// [Client.List] omits.
func (c *Client) DeletePrefix(ctx context.Context, prefix []byte) (deleted int64, err error) {
	return c.core.DeletePrefix(ctx, prefix)
}

// DeleteLiteralPrefix is like [Client.DeletePrefix], but removes every key that starts with the
// prefix, even in a namespace with an origin. For example, "step-1" also removes "step-10/model".
func (c *Client) DeleteLiteralPrefix(ctx context.Context, prefix []byte) (deleted int64, err error) {
	return c.core.DeleteLiteralPrefix(ctx, prefix)
}

// IfSourceVersion makes [Client.Copy] or [Client.Rename] fail with [ErrConflict] unless the source
// has the given version when it is read. Zero matches any version. Other calls return [ErrInvalid]
// if they are given this option.
func IfSourceVersion(version uint64) WriteOption { return WriteOption{core.IfSourceVersion(version)} }

// Copy stores the current value of src under dst, and describes the result as [Writer.Info] does.
// The bytes of a large value are not transferred. Instead, both keys share the value's chunks,
// which count only once against the storage quota. Later writes to one key do not affect the other
// key.
//
// The copy has the source's attributes and expiry time, unless opts set them. All options except
// [IfSourceVersion] apply to dst. Copying a key onto itself changes the key's attributes
// atomically. For example, Copy(ctx, key, key, ContentType("text/plain")) sets a new content type.
// If another write to the key intervenes, Copy starts over instead of undoing that write.
//
// If only the origin has a large value, the origin copies it, and Copy waits for that. If another
// program replaces src meanwhile, Copy returns [ErrOutcomeUnknown].
//
// In a writable namespace with an origin, copying a key onto itself without setting an attribute
// changes only the modification time, and only in the cluster.
//
// Copy first reads src and then writes dst. Each of the two steps is atomic. Copy returns
// [ErrNotFound] if src does not exist. Its other errors are the same as for [Client.Put].
func (c *Client) Copy(ctx context.Context, src, dst []byte, opts ...WriteOption) (Info, error) {
	return described(c.core.Copy(ctx, src, dst, unwrap(opts)...))
}

// Rename is like [Client.Copy], but also keeps the modification time, and then deletes src. It does
// not delete src if src has been written to in the meantime, either in the cluster or in the
// origin.
//
// dst changes atomically, but the two keys do not change together. Readers can find the value under
// both keys, and a client that crashes between the two steps leaves the value under both keys. At
// every moment, at least one of the keys has the value.
//
// Rename returns [ErrInvalid] if the keys are equal or the namespace is immutable. If Rename has
// written dst but failed to delete src, it returns the description of dst together with
// [ErrSourceRemains].
func (c *Client) Rename(ctx context.Context, src, dst []byte, opts ...WriteOption) (Info, error) {
	return described(c.core.Rename(ctx, src, dst, unwrap(opts)...))
}

// Append adds data to the end of a key's value, or creates the key if it is absent. It describes
// the result as [Writer.Info] does. Append is atomic: if another write intervenes, Append starts
// over with the new value, unless [IfVersion] or [IfAbsent] forbids writing to that value. See
// [Client.OpenAppend] for which attributes are kept and which bytes are transferred.
func (c *Client) Append(ctx context.Context, key, data []byte, opts ...WriteOption) (Info, error) {
	return described(c.core.Append(ctx, key, data, unwrap(opts)...))
}

// OpenAppend is like [Client.Create], but the Writer starts with the key's current value, if the
// key exists. If the key is written to before the Writer is closed, the Writer fails with
// [ErrConflict], at the latest in Close.
//
// In a namespace with an origin, the cluster uploads the newest version of an appended value about
// every 30 seconds, and immediately for a flush or a later delete. Later puts of other keys do not
// wait for this upload. For example, a checkpoint can reach the origin before a log line that was
// appended earlier.
//
// The value keeps its content type and expiry time, unless opts set them. It does not keep its
// [Metadata]. The existing bytes of a large value are not transferred, except that a series of
// small appends is occasionally rewritten as one piece. Such a rewrite transfers at most 64 MiB.
func (c *Client) OpenAppend(ctx context.Context, key []byte, opts ...WriteOption) (*Writer, error) {
	return wrap[Writer](c.core.OpenAppend(ctx, key, unwrap(opts)...))
}

// A Writer streams a value of up to 5 TiB in bounded memory. Readers see none of the new value
// until Close, which replaces the key's value atomically. After any error, the Writer is aborted,
// and Close returns the same error. A Writer is not safe for concurrent use.
type Writer struct{ core *core.Writer }

// Create returns a Writer for key. The caller must call Close or Abort. It is always safe to defer
// Abort, because Abort does nothing after Close. Preconditions and the TTL apply at the time of
// Close, although the Writer may report a conflict earlier.
//
// ctx applies to the whole write, not only to Create. If ctx has no deadline, the write continues
// for as long as it makes progress.
func (c *Client) Create(ctx context.Context, key []byte, opts ...WriteOption) (*Writer, error) {
	return wrap[Writer](c.core.Create(ctx, key, unwrap(opts)...))
}

// Write implements [io.Writer].
func (w *Writer) Write(p []byte) (n int, err error) { return w.core.Write(p) }

// CopyRange appends to the Writer the n bytes at offset off of the value that r reads. It does not
// change r's position, and r may be closed as soon as CopyRange returns. If the range is not
// entirely within the value, CopyRange aborts the Writer and returns [ErrInvalid].
//
// If r reads a large value in the Writer's namespace, no bytes are transferred, because the new
// value shares the source's chunks. As long as the new value exists, the cluster keeps all chunks
// that were written together with a shared chunk, and counts them against the storage quota.
// Copying a small range can therefore keep much more data stored than the range itself. For any
// other source, CopyRange reads the bytes and writes them again.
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

// A Backlog describes the changes, which are writes and deletes, that the origin does not have yet.
type Backlog struct {
	Changes    int64         // the number of writes and deletes
	Bytes      int64         // the total size of the changes
	SentBytes  int64         // the part of Bytes sent ahead as parts of large values
	Age        time.Duration // the age of the oldest change
	Limit      int64         // the namespace's dirty limit, in bytes
	BlockedKey string        // the key of the oldest change that is failing
	Err        error         // why that change is failing, or nil
	Loss       error         // an ErrPossibleLoss that has not been acknowledged, or nil

	// Replaced counts the objects of other programs that the namespace has overwritten or deleted
	// since it was created.
	Replaced int64
	// LastReplaced is the key of the latest object that Replaced has counted.
	LastReplaced string
}

// Backlog describes all dirty writes and deletes in the Client's namespace.
func (c *Client) Backlog(ctx context.Context) (Backlog, error) {
	backlog, err := c.core.Backlog(ctx)
	return Backlog(backlog), err
}

// Flush waits until the origin has every write and delete under prefix that was acknowledged before
// the call. It also waits for the changes of other clients, whatever their grants are, so the
// Client need not be writable. If the namespace has no origin, or if the Client is a view of a
// revision, Flush returns nil immediately.
//
// If progress is not nil, Flush calls it several times per second with the changes that remain.
//
// During an outage of the origin, Flush keeps waiting until ctx is done. It fails as soon as a
// change runs into a problem that needs an operator: [ErrOriginConflict], [ErrOriginDenied],
// [ErrOriginFull], another [ErrOrigin] or [ErrValueLost]. The changes stay queued after such a
// failure. Flush also returns ErrOriginConflict if an operator discards a change that Flush is
// waiting for.
//
// If writes under prefix were lost after the Client was opened, Flush returns [ErrFenced]
// immediately. If writes were lost earlier, and nobody has acknowledged the loss, Flush waits for
// the other changes and then returns [ErrPossibleLoss]. With Config.Writable, Flush ignores
// rollbacks from before the Client was opened. For example, a job that restarts after "kvctl
// resolve --rollback" can flush its new checkpoints without further help from an operator.
func (c *Client) Flush(ctx context.Context, prefix []byte, progress func(Backlog)) error {
	if progress == nil {
		return c.core.Flush(ctx, prefix, nil)
	}
	return c.core.Flush(ctx, prefix, func(b kvd.Backlog) { progress(Backlog(b)) })
}
