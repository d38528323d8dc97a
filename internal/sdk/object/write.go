package object

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/tuning"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/upload"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/storage/layout"
)

// WriteOptions holds the settings of a put or delete. Package client documents them.
type WriteOptions struct {
	IfAbsent  bool
	IfVersion uint64 // zero means no condition
	InOrigin  bool   // an origin must meet the condition exactly
	Log       *bool  // nil selects the call's default
	TTL       time.Duration
	ModTime   time.Time
	// Attributes that are zero are not set, so a copy or append inherits them.
	Attributes layout.Attributes
	// Reservation, if set, is that of the key. It requires IfAbsent.
	Reservation *lock.Reservation
	// OrderedByCommit is documented in package frontend.
	OrderedByCommit bool

	expires time.Time // inherited from an existing value; replaces TTL
}

// check returns conn.ErrInvalid if the options cannot be used for any write.
func (o *WriteOptions) check() error {
	modTime := unixMillis(o.ModTime)
	switch {
	case o.IfAbsent && o.IfVersion != 0:
		return fmt.Errorf("%w: IfAbsent and IfVersion are mutually exclusive", conn.ErrInvalid)
	case o.TTL < 0:
		return fmt.Errorf("%w: TTL %v must not be negative", conn.ErrInvalid, o.TTL)
	case modTime < -layout.MaxModTime || modTime > layout.MaxModTime:
		return fmt.Errorf("%w: modification time %v is out of range", conn.ErrInvalid, o.ModTime)
	}
	if err := o.Attributes.Validate(); err != nil {
		return fmt.Errorf("%w: %w", conn.ErrInvalid, err)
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
			conn.ErrInvalid, ns.fixed.ID)
	}
	return fmt.Errorf("%w: this is a read-only cache of %s; to write, open the URL of a directory with --writable, "+
		"or with writable=True in Python", conn.ErrInvalid, ns.Info().Origin+ns.Info().Prefix)
}

// Writable reports whether the namespace accepts writes.
func (ns *Namespace) Writable() bool { return ns.revisions == nil || ns.WritesBack() }

// inlineLimit returns the size in bytes of the largest value that is not split into chunks.
func (ns *Namespace) inlineLimit() int {
	return cmp.Or(ns.Info().MaxValue, layout.ChunkSize)
}

// A put replaces the record of one key.
type put struct {
	key []byte
	WriteOptions
	bulk       bool    // see write.Sender.Put
	lockLosses *uint64 // see lock.Table.Guard

	sourceKey []byte            // the key that a copy read
	source    *kvdv1.CopySource // set if the cluster takes the value from there by itself
}

// Put stores a value of any size and returns its version.
func (ns *Namespace) Put(ctx context.Context, key, value []byte, opts WriteOptions) (uint64, error) {
	return ns.putValue(ctx, put{key: key, WriteOptions: opts}, value)
}

func (ns *Namespace) putValue(ctx context.Context, p put, value []byte) (uint64, error) {
	if ns.direct != nil || len(value) > ns.inlineLimit() {
		w, err := ns.create(tuning.WithExpectedSize(ctx, int64(len(value))), p)
		if err != nil {
			return 0, err
		}
		_, _ = w.Write(value) // Close returns any error
		err = w.Close()
		return w.info.Version, err
	}
	if err := cmp.Or(p.check(), ns.CheckPut(p.key)); err != nil {
		return 0, fmt.Errorf("put: %w", err)
	}
	return ns.commit(ctx, &p, value, nil)
}

// commit sends a put of either an inline value or the manifest of chunks that have been stored.
func (ns *Namespace) commit(ctx context.Context, p *put, inline []byte, manifest *layout.Manifest) (uint64, error) {
	req := ns.putRequest(p.key, inline, &p.WriteOptions)
	if manifest != nil {
		req.Value = manifest.Encode()
		req.Manifest = true
	}
	if ns.WritesBack() && p.sourceKey != nil {
		req.SourceKey = ns.Info().StoredKey(p.sourceKey)
		req.Source = p.source
	}
	var err error
	req.Precondition, err = ns.putCondition(ctx, p)
	if err != nil {
		return 0, fmt.Errorf("put: %w", err)
	}
	changed := ns.trackChange(p.key)
	resp, err := ns.send(ctx, p, req)
	if touched := p.source != nil && bytes.Equal(p.key, p.sourceKey); !touched {
		changed(resp)
	}
	switch {
	case err != nil:
		return 0, err
	case resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_SHARED:
		return ns.outcome("put", resp, &p.WriteOptions)
	case p.source != nil:
		return 0, fmt.Errorf("put: %w: the source was replaced", conn.ErrChanged)
	}
	return 0, fmt.Errorf("put: %w: it was replaced while the upload was being completed", upload.ErrInvalidPart)
}

// send sends the request for a put, fenced by the client's locks and the put's reservation.
func (ns *Namespace) send(ctx context.Context, p *put, req *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
	send := func(lockedAt uint64) (*kvdv1.WriteResponse, error) {
		req.LockedAt = lockedAt
		return ns.layers.Writes.Put(ctx, req, p.bulk)
	}
	if p.Reservation == nil {
		return ns.layers.Locks.Guard(ctx, p.lockLosses, send)
	}
	if !p.Reservation.IsFor(ns.layers.Locks, req.GetKey()) {
		return nil, fmt.Errorf("put: %w: the reservation is of another key or client", conn.ErrInvalid)
	}
	req.ReservedBy = p.Reservation.Lease()
	return p.Reservation.Guard(ctx, p.lockLosses, send)
}

// Reserve reserves a key that is absent. It returns write.ErrConflict if the key exists or is reserved.
func (ns *Namespace) Reserve(ctx context.Context, key []byte) (*lock.Reservation, error) {
	if ns.direct != nil {
		return nil, ErrNeedsCluster
	}
	if err := ns.CheckPut(key); err != nil {
		return nil, err
	}
	r, err := ns.layers.Locks.Reserve(ctx, bytes.Clone(ns.Info().StoredKey(key)))
	if errors.Is(err, lock.ErrLocked) {
		return nil, fmt.Errorf("%w: the key is being created", write.ErrConflict)
	}
	if err != nil {
		return nil, err
	}
	o, err := ns.Lookup(ctx, key, read.Options{Consistency: read.Linearizable, OmitValue: true})
	if errors.Is(err, conn.ErrNotFound) {
		return r, nil
	}
	r.Release(ctx)
	if err != nil {
		return nil, err
	}
	return nil, &write.ConflictError{Current: o.Version}
}

func (ns *Namespace) putRequest(key, value []byte, o *WriteOptions) *kvdv1.PutRequest {
	return &kvdv1.PutRequest{
		NamespaceId:     ns.Info().ID,
		Key:             ns.Info().StoredKey(key),
		Value:           value,
		Precondition:    o.precondition(),
		TtlMs:           uint64((o.TTL + time.Millisecond - 1) / time.Millisecond),
		Attributes:      o.Attributes.Encode(),
		ModifiedUnixMs:  unixMillis(o.ModTime),
		ExpiresUnixMs:   unixMillis(o.expires),
		Log:             o.Log != nil && *o.Log,
		OrderedByCommit: o.OrderedByCommit,
		Directory:       ns.Info().DirectoryOf(key),
		Timeline:        ns.Info().Timeline,
	}
}

// putCondition returns the complete condition of a put, or nil.
func (ns *Namespace) putCondition(ctx context.Context, p *put) (*kvdv1.Precondition, error) {
	if !p.conditional() {
		return ns.withAssumption(p.key, nil), nil
	}
	return ns.withUnwrittenVersion(ctx, p.key, &p.WriteOptions)
}

// Delete removes a key and returns the version of the deletion.
func (ns *Namespace) Delete(ctx context.Context, key []byte, opts WriteOptions) (uint64, error) {
	err := opts.check()
	switch {
	case err != nil:
	case opts.IfAbsent:
		err = fmt.Errorf("%w: IfAbsent cannot be used with Delete", conn.ErrInvalid)
	case opts.TTL != 0:
		err = fmt.Errorf("%w: TTL cannot be used with Delete", conn.ErrInvalid)
	case opts.setsAttributes() || !opts.ModTime.IsZero():
		err = fmt.Errorf("%w: ContentType, Metadata, Headers and ModTime cannot be used with Delete", conn.ErrInvalid)
	default:
		err = ns.checkDelete(key)
	}
	if err != nil {
		return 0, fmt.Errorf("delete: %w", err)
	}
	if ns.direct != nil {
		return ns.direct.delete(ctx, key, opts)
	}
	req := &kvdv1.DeleteRequest{
		NamespaceId: ns.Info().ID,
		Key:         ns.Info().StoredKey(key),
		Directory:   ns.Info().DirectoryOf(key),
		Timeline:    ns.Info().Timeline,
	}
	req.Precondition, err = ns.withUnwrittenVersion(ctx, key, &opts)
	if err != nil {
		return 0, fmt.Errorf("delete: %w", err)
	}
	changed := ns.trackChange(key)
	resp, err := ns.layers.Locks.Guard(ctx, nil, func(lockedAt uint64) (*kvdv1.WriteResponse, error) {
		req.LockedAt = lockedAt
		return ns.layers.Writes.Delete(ctx, req)
	})
	if err != nil {
		return 0, err
	}
	changed(resp)
	return ns.outcome("delete", resp, &opts)
}

// outcome converts the leader's response to a write into the write's version or error.
func (ns *Namespace) outcome(op string, resp *kvdv1.WriteResponse, o *WriteOptions) (uint64, error) {
	var err error
	switch resp.GetOutcome() {
	case kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED:
		return resp.GetVersion(), nil
	case kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT:
		err = &write.ConflictError{Current: resp.GetVersion(), Immutable: ns.immutable() && !o.conditional()}
	case kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND:
		err = conn.ErrNotFound
	case kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_INTEGER:
		err = ErrNotInteger
	case kvdv1.WriteOutcome_WRITE_OUTCOME_OVERFLOW:
		err = ErrOverflow
	case kvdv1.WriteOutcome_WRITE_OUTCOME_INCOMPLETE:
		err = upload.ErrIncomplete
	case kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED:
		err = upload.ErrExpired
	default:
		err = fmt.Errorf("%w: unrecognized write outcome %v", conn.ErrIncompatible, resp.GetOutcome())
	}
	return 0, fmt.Errorf("%s: %w", op, err)
}

func (ns *Namespace) immutable() bool { return ns.Info().Immutable }

// PutMany stores the entries as write.Sender.WriteMany does.
func (ns *Namespace) PutMany(ctx context.Context, entries []write.Entry, opts WriteOptions) []write.Result {
	batch := &write.Batch{Entries: entries}
	batch.Write = func(e write.Entry) (uint64, error) {
		return ns.putValue(ctx, put{key: e.Key, WriteOptions: opts, bulk: true}, e.Value)
	}
	// Only putValue reports invalid options, and writes under a lock or to a namespace with an origin.
	if opts.check() == nil && ns.Info().Origin == "" && !ns.layers.Locks.HoldsAny() && opts.Reservation == nil {
		batch.Request = func(e write.Entry) *kvdv1.PutRequest { return ns.putRequest(e.Key, e.Value, &opts) }
		batch.Outcome = func(resp *kvdv1.WriteResponse) (uint64, error) { return ns.outcome("put", resp, &opts) }
	}
	return ns.writeMany(ctx, batch)
}

// DeleteMany is like PutMany, but deletes the entries' keys.
func (ns *Namespace) DeleteMany(ctx context.Context, entries []write.Entry, opts WriteOptions) []write.Result {
	batch := &write.Batch{Entries: entries}
	batch.Write = func(e write.Entry) (uint64, error) { return ns.Delete(ctx, e.Key, opts) }
	return ns.writeMany(ctx, batch)
}

func (ns *Namespace) writeMany(ctx context.Context, b *write.Batch) []write.Result {
	if ns.direct != nil {
		return writeManyDirect(b)
	}
	return ns.layers.Writes.WriteMany(ctx, b)
}
