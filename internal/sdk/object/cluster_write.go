package object

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/sdk/blob"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/storage/layout"
)

// clusterDestination writes through a cluster. Every put ends in Namespace.commit, which sends the
// key's record to the leader of its shard. A conditional write may look up its key first. That
// lookup must obey the age limits of the view that writes, so each such view has its own
// clusterDestination.
type clusterDestination struct{ ns *Namespace }

func (clusterDestination) requireCluster() error { return nil }

func (d clusterDestination) create(ctx context.Context, p *put) (draft, error) {
	p.bulk = true
	p.lockLosses = new(d.ns.layers.Locks.State().Losses)
	return &clusterDraft{ns: d.ns, ctx: ctx, put: p}, nil
}

func (d clusterDestination) put(ctx context.Context, p put, value []byte) (uint64, error) {
	if len(value) > d.ns.inlineLimit() {
		return d.ns.putStreamed(ctx, p, value)
	}
	return d.ns.commit(ctx, &p, value, nil)
}

// inlineLimit returns the size in bytes of the largest value that is not split into chunks.
func (ns *Namespace) inlineLimit() int {
	return cmp.Or(ns.Info().MaxValue, layout.ChunkSize)
}

// commit sends a put of either an inline value or the manifest of chunks that have been stored.
func (ns *Namespace) commit(ctx context.Context, p *put, inline []byte, manifest *layout.Manifest) (uint64, error) {
	req := withManifest(ns.putRequest(p.key, inline, &p.WriteOptions), manifest)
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
	resp, err := ns.sendInGroup(ctx, p, req)
	if errors.Is(err, kvd.ErrInvalid) && req.SourceKey != nil && req.Source == nil {
		// An older leader refuses a source outside the declared directory, and a copy that keeps its ETag.
		p.sourceKey = nil
		p.Attributes.ETag = ""
		return ns.commit(ctx, p, inline, manifest)
	}
	if !p.isTouch() {
		changed(resp)
	}
	switch {
	case err != nil:
		return 0, err
	case resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_SHARED:
		return ns.outcome("put", resp, &p.WriteOptions)
	case p.source != nil:
		return 0, fmt.Errorf("put: %w: the source was replaced", kvd.ErrChanged)
	}
	return 0, fmt.Errorf("put: %w: it was replaced while the blob was being completed", kvd.ErrInvalidPart)
}

// isTouch reports whether p only sets the modification time of its key, which keeps its version.
func (p *put) isTouch() bool { return p.source != nil && bytes.Equal(p.key, p.sourceKey) }

// send sends the request for a put. The leader rejects the request if the client has meanwhile lost
// its locks or the put's reservation.
func (ns *Namespace) send(ctx context.Context, p *put, req *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
	send := func(lockedAt uint64) (*kvdv1.WriteResponse, error) {
		req.LockedAt = lockedAt
		return ns.layers.Writes.Put(ctx, req, p.bulk)
	}
	if p.Reservation == nil {
		return ns.layers.Locks.Guard(ctx, p.lockLosses, send)
	}
	if !p.Reservation.IsFor(ns.layers.Reservations, req.GetKey()) {
		return nil, fmt.Errorf("put: %w: the reservation is of another key or client", kvd.ErrInvalid)
	}
	req.ReservedBy = p.Reservation.Lease()
	return p.Reservation.Guard(ctx, p.lockLosses, send)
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

// withManifest makes a manifest the value of a request, unless it is nil.
func withManifest(req *kvdv1.PutRequest, manifest *layout.Manifest) *kvdv1.PutRequest {
	if manifest != nil {
		req.Value = manifest.Encode()
		req.Manifest = true
	}
	return req
}

// putCondition returns the complete condition of a put, or nil.
func (ns *Namespace) putCondition(ctx context.Context, p *put) (*kvdv1.Precondition, error) {
	switch {
	case p.conditional():
		return ns.withUnwrittenVersion(ctx, p.key, &p.WriteOptions)
	case p.Group != nil && ns.isKnownAbsent(p.key):
		// This condition always holds. Its UnwrittenVersion of zero tells the leader that the origin
		// lacks the key, which saves the upload a request.
		return &kvdv1.Precondition{}, nil
	}
	return nil, nil
}

// outcome converts the leader's response to a write into the write's version or error.
func (ns *Namespace) outcome(op string, resp *kvdv1.WriteResponse, o *WriteOptions) (uint64, error) {
	var err error
	switch resp.GetOutcome() {
	case kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED:
		return resp.GetVersion(), nil
	case kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT:
		conditionHeld := !o.conditional() || o.IfVersion == resp.GetVersion()
		err = &kvd.ConflictError{Current: resp.GetVersion(), Immutable: ns.immutable() && conditionHeld}
	case kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND:
		err = kvd.ErrNotFound
	case kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_INTEGER:
		err = fmt.Errorf("%w: the value is not a decimal 64-bit integer without white space", kvd.ErrInvalid)
	case kvdv1.WriteOutcome_WRITE_OUTCOME_OVERFLOW:
		err = fmt.Errorf("%w: the sum does not fit in a signed 64-bit integer", kvd.ErrInvalid)
	case kvdv1.WriteOutcome_WRITE_OUTCOME_INCOMPLETE:
		err = blob.ErrIncomplete
	case kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED:
		err = blob.ErrExpired
	default:
		err = fmt.Errorf("%w: unrecognized write outcome %v", kvd.ErrIncompatible, resp.GetOutcome())
	}
	return 0, fmt.Errorf("%s: %w", op, err)
}

// Reserve reserves a key that is absent. It returns kvd.ErrConflict if the key exists or is reserved.
func (ns *Namespace) Reserve(ctx context.Context, key []byte) (*lock.Reservation, error) {
	if err := ns.destination.requireCluster(); err != nil {
		return nil, err
	}
	if err := ns.CheckPut(key); err != nil {
		return nil, err
	}
	r, err := ns.layers.Reservations.Reserve(ctx, bytes.Clone(ns.Info().StoredKey(key)))
	if errors.Is(err, kvd.ErrLocked) {
		return nil, fmt.Errorf("%w: the key is being created", kvd.ErrConflict)
	}
	if err != nil {
		return nil, err
	}
	o, err := ns.Lookup(ctx, key, read.Options{Consistency: read.Linearizable, OmitValue: true})
	if errors.Is(err, kvd.ErrNotFound) {
		return r, nil
	}
	r.Release(ctx)
	if err != nil {
		return nil, err
	}
	return nil, &kvd.ConflictError{Current: o.Version}
}

func (d clusterDestination) delete(ctx context.Context, key []byte, opts WriteOptions) (_ uint64, err error) {
	ns := d.ns
	req := &kvdv1.DeleteRequest{
		NamespaceId:  ns.Info().ID,
		Key:          ns.Info().StoredKey(key),
		Directory:    ns.Info().DirectoryOf(key),
		Timeline:     ns.Info().Timeline,
		OrderedAfter: opts.orderedAfter,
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

func (d clusterDestination) writeMany(ctx context.Context, b *write.List) []kvd.WriteResult {
	return d.ns.layers.Writes.WriteMany(ctx, b)
}

func (d clusterDestination) openBase(ctx context.Context, key []byte) (*Reader, error) {
	return d.ns.Open(ctx, key, read.Linearizable)
}

func (d clusterDestination) appendBackoff() *backoff.Backoff {
	return d.ns.layers.Cluster.NewBackoff(0)
}
