package object

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// A Namespace checks the key and options of a write, and passes it to its destination. A save is [Namespace.Create],
// any number of writes to the destination's draft, and the commit of that draft in [Writer.Close].

// A destination is where the writes of a Namespace go. A clusterDestination (cluster_write.go) commits records to a
// shard, and the cluster later repeats them in the origin, if there is one. A directDestination (direct_write.go)
// changes the origin itself.
type destination interface {
	// create starts a value. The draft keeps p, so that a later change such as Writer.SetModTime
	// applies to the commit.
	create(ctx context.Context, p *put) (draft, error)
	// put stores a value that is in memory. It and delete return the new version.
	put(ctx context.Context, p put, value []byte) (uint64, error)
	delete(ctx context.Context, key []byte, opts WriteOptions) (uint64, error)
	writeMany(ctx context.Context, b *write.List) []kvd.WriteResult

	// openSource opens the source of a copy, and copy makes one attempt to store that.
	openSource(ctx context.Context, c *copyCall) (*Reader, error)
	copy(ctx context.Context, c *copyCall, source *Reader) (Info, error)
	// openBase opens the value that an append extends, and appendBackoff paces its attempts.
	openBase(ctx context.Context, key []byte) (*Reader, error)
	appendBackoff() *backoff.Backoff

	// requireCluster returns ErrNeedsCluster unless there are shards, which hold reservations, multipart
	// blobs and the queue of dirty changes.
	requireCluster() error
}

// A draft holds the bytes of a value that nobody else can see yet. After an error, it must be aborted.
type draft interface {
	io.Writer
	size() int64
	// share appends a range of another value without moving its bytes, and reports whether it could.
	share(r *Reader, off, n int64) (bool, error)
	// rewind empties the draft, and returns a Reader of what it held.
	rewind() (*Reader, error)
	// commit makes the value visible and durable.
	commit() (Info, error)
	abort()
}

// WriteOptions holds the settings of a put or delete. Packages client and core document them.
type WriteOptions struct {
	IfAbsent  bool
	IfVersion uint64 // zero means no condition
	InOrigin  bool   // the condition must also hold in the origin when the write gets there
	Log       *bool  // nil selects the call's default
	TTL       time.Duration
	ModTime   time.Time
	// Attributes that are zero are not set, so a copy or append can inherit them.
	Attributes layout.Attributes
	// Reservation, if set, is that of the key. It requires IfAbsent.
	Reservation *lock.Reservation

	Group           *WriteGroup // may be nil
	OrderedByCommit bool
	ExpectedSize    int64
	Rewindable      bool
	ProbablyNew     bool // see origin.Write.ProbablyNew

	expires      time.Time          // inherited from an existing value; replaces TTL
	orderedAfter uint64             // see kvdv1.DeleteRequest.OrderedAfter
	inspected    *origin.Inspection // see origin.Write.Inspected
}

// check returns kvd.ErrInvalid if the options cannot be used for any write.
func (o *WriteOptions) check() error {
	modTime := unixMillis(o.ModTime)
	switch {
	case o.IfAbsent && o.IfVersion != 0:
		return fmt.Errorf("%w: IfAbsent and IfVersion are mutually exclusive", kvd.ErrInvalid)
	case o.TTL < 0:
		return fmt.Errorf("%w: TTL %v must not be negative", kvd.ErrInvalid, o.TTL)
	case modTime < -layout.MaxModTime || modTime > layout.MaxModTime:
		return fmt.Errorf("%w: modification time %v is out of range", kvd.ErrInvalid, o.ModTime)
	}
	if err := o.Attributes.Validate(); err != nil {
		return fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	return nil
}

// checkDelete returns kvd.ErrInvalid if the options cannot be used for a delete.
func (o *WriteOptions) checkDelete() error {
	switch err := o.check(); {
	case err != nil:
		return err
	case o.IfAbsent:
		return fmt.Errorf("%w: IfAbsent cannot be used with Delete", kvd.ErrInvalid)
	case o.TTL != 0:
		return fmt.Errorf("%w: TTL cannot be used with Delete", kvd.ErrInvalid)
	case o.setsAttributes() || !o.ModTime.IsZero():
		return fmt.Errorf("%w: ContentType, Metadata, Headers and ModTime cannot be used with Delete", kvd.ErrInvalid)
	}
	return nil
}

func (o *WriteOptions) conditional() bool { return o.IfAbsent || o.IfVersion != 0 }

func (o *WriteOptions) setsAttributes() bool {
	return o.Attributes.ContentType != "" || o.Attributes.Metadata != nil || o.Attributes.Headers != nil
}

// inherit fills in the attributes that are not set.
func (o *WriteOptions) inherit(from layout.Attributes) {
	o.Attributes.ContentType = cmp.Or(o.Attributes.ContentType, from.ContentType)
	if o.Attributes.Metadata == nil {
		o.Attributes.Metadata = from.Metadata
	}
	if o.Attributes.Headers == nil {
		o.Attributes.Headers = from.Headers
	}
}

// keepExpiry gives the write the expiry time of an existing value, unless it has a TTL.
func (o *WriteOptions) keepExpiry(old *Info) {
	switch {
	case o.TTL != 0:
	case old.Expires.IsZero():
		// The zero time would select the namespace's default TTL, so "never" is before the Unix epoch.
		o.expires = time.UnixMilli(-1)
	default:
		o.expires = old.Expires
	}
}

// precondition returns the condition as a shard checks it, or nil.
func (o *WriteOptions) precondition() *kvdv1.Precondition {
	if !o.conditional() {
		return nil
	}
	return &kvdv1.Precondition{IfAbsent: o.IfAbsent, IfVersion: o.IfVersion, Implicit: !o.InOrigin}
}

// CheckPut fails early for a put that a node would reject because of its key or namespace.
func (ns *Namespace) CheckPut(key []byte) error {
	return cmp.Or(ns.checkDelete(key), ns.Info().CheckNewName(key))
}

func (ns *Namespace) checkDelete(key []byte) error {
	switch {
	case ns.Writable():
		return ns.Info().CheckKey(key)
	case ns.fixed != nil:
		return fmt.Errorf("%w: revision %s is read-only; write without naming a revision",
			kvd.ErrInvalid, ns.fixed.ID)
	}
	return fmt.Errorf("%w: this is a read-only cache of %s; to write, open the URL of a directory with --writable, "+
		"with writable=True in Python, or with Config.Writable in Go", kvd.ErrInvalid, ns.Info().Origin+ns.Info().Prefix)
}

// Writable reports whether the namespace accepts writes.
func (ns *Namespace) Writable() bool { return ns.revisions == nil || ns.WritesBack() }

// A put replaces the record of one key.
type put struct {
	key []byte
	WriteOptions
	bulk       bool    // see write.Sender.Put
	lockLosses *uint64 // see lock.Table.Guard

	sourceKey []byte            // the key that a copy read
	source    *kvdv1.CopySource // set if the cluster copies from sourceKey, so that no bytes are sent
}

// Put stores a value of up to 5 TiB and returns its version.
func (ns *Namespace) Put(ctx context.Context, key, value []byte, opts WriteOptions) (uint64, error) {
	return ns.putValue(ctx, put{key: key, WriteOptions: opts}, value)
}

func (ns *Namespace) putValue(ctx context.Context, p put, value []byte) (uint64, error) {
	if err := cmp.Or(p.check(), ns.CheckPut(p.key)); err != nil {
		return 0, fmt.Errorf("put: %w", err)
	}
	return ns.destination.put(ctx, p, value)
}

// putStreamed stores a value through a Writer.
func (ns *Namespace) putStreamed(ctx context.Context, p put, value []byte) (uint64, error) {
	p.ExpectedSize = int64(len(value))
	w, err := ns.create(ctx, p)
	if err != nil {
		return 0, err
	}
	_, _ = w.Write(value) // Close returns any error
	err = w.Close()
	return w.info.Version, err
}

// Delete removes a key and returns the version of the deletion.
func (ns *Namespace) Delete(ctx context.Context, key []byte, opts WriteOptions) (uint64, error) {
	if err := cmp.Or(opts.checkDelete(), ns.checkDelete(key)); err != nil {
		return 0, fmt.Errorf("delete: %w", err)
	}
	return ns.destination.delete(ctx, key, opts)
}

func (ns *Namespace) immutable() bool { return ns.Info().Immutable }

// PutMany stores the entries as write.Sender.WriteMany does.
func (ns *Namespace) PutMany(ctx context.Context, entries []kvd.Entry, opts WriteOptions) []kvd.WriteResult {
	if d, ok := ns.destination.(evictableDestination); ok {
		return d.putMany(ctx, entries, opts)
	}
	if ns.WritesBack() {
		opts.Group = NewWriteGroup()
	}
	list := &write.List{Entries: entries, Template: ns.putTemplate(ctx, &opts, nil)}
	list.Write = func(i int) (uint64, error) {
		return ns.putValue(ctx, put{key: entries[i].Key, WriteOptions: opts, bulk: true}, entries[i].Value)
	}
	return ns.destination.writeMany(ctx, list)
}

// DeleteMany is like PutMany, but deletes the entries' keys.
func (ns *Namespace) DeleteMany(ctx context.Context, entries []kvd.Entry, opts WriteOptions) []kvd.WriteResult {
	list := &write.List{Entries: entries, Template: ns.deleteTemplate(ctx, &opts)}
	list.Write = func(i int) (uint64, error) { return ns.Delete(ctx, entries[i].Key, opts) }
	return ns.destination.writeMany(ctx, list)
}
