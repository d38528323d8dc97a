// Package read implements the protocol that reads the stored record of a key.
//
// A linearizable get reads the record from the leader's memory with one-sided READs, and confirms
// with a quorum of voters that the node was still the leader. It falls back to gRPC when memory
// cannot answer. Start reading at readCall.oneSided; client/DESIGN.md lists the invariants.
//
// The record of a large value is its manifest. This package does not follow it to the chunks.
package read

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// Consistency is the guarantee that a read provides. Package kvd documents the levels, and
// numbers them in the same way.
type Consistency uint8

// The consistency levels.
const (
	Linearizable Consistency = iota + 1
	Stale
	// Newest is Linearizable while there is a quorum, and otherwise the newest state that nodes know.
	// It exists only for the catalog of a cache namespace, so a Reader does not accept it.
	Newest
)

// Options configures one read.
type Options struct {
	Consistency Consistency
	// Attributes requests Record.Attributes, which costs an allocation if there are any.
	Attributes bool
	// OmitValue allows the read to return Record.Omitted instead of Record.Data.
	OmitValue bool
	// Brief limits the read by session.Env.WithFallbackTimeout, for a caller that has another source.
	Brief bool
	// Unreported keeps a single get out of the reports to the node, each of which is an RPC.
	Unreported bool
}

// A Record is what a shard stores under a key: a value, or the manifest of a large value.
type Record struct {
	Data     []byte           // the value; nil if there is a manifest
	Manifest *layout.Manifest // nil if the value is stored in the record
	Version  uint64
	Expiry   int64 // Unix milliseconds, or zero
	ModTime  int64 // Unix milliseconds
	// Attributes holds encoded layout.Attributes if Options.Attributes was set.
	Attributes string
	// Omitted is set instead of Data only if Options.OmitValue was.
	Omitted *Summary
}

// A Summary describes a value that is stored in its record but was not read.
type Summary struct {
	Size   int64
	Digest [16]byte
}

// maxUnwantedBytes is the size of the largest object that a read with Options.OmitValue fetches. An
// object can be validated only as a whole, so for a larger one the node is asked to describe it.
const maxUnwantedBytes = 32 << 10

// tooLarge reports whether the read should avoid fetching an object of the given size.
func (o Options) tooLarge(size int) bool { return o.OmitValue && size > maxUnwantedBytes }

// valueBytes returns what the read of an object adds to the statistics, which leave out metadata.
func (o Options) valueBytes(object *layout.Object) int {
	if o.OmitValue || object.Flags&layout.FlagManifest != 0 || layout.IsMetadataKey(object.Key) {
		return 0
	}
	return len(object.Value)
}

// SetManifest decodes a manifest into the record.
func (r *Record) SetManifest(encoded []byte) error {
	m, err := layout.DecodeManifest(encoded)
	if err != nil {
		return fmt.Errorf("get: %w: %w", kvd.ErrIncompatible, err)
	}
	r.Manifest = &m
	return nil
}

// describe sets all fields but Data from a validated object.
func (r *Record) describe(o *layout.Object, opts Options) error {
	r.Version = o.Version
	r.Expiry = o.Expiry
	r.ModTime = o.ModTime
	if opts.Attributes {
		r.Attributes = string(o.Attributes)
	}
	if o.Flags&layout.FlagManifest != 0 {
		return r.SetManifest(o.Value)
	}
	return nil
}

// Config configures a Reader. Its fields, and their defaults, are those of core.Config.
type Config struct {
	HedgeMin     time.Duration
	MaxLocations int
}

// A Reader reads records. It is safe for concurrent use.
type Reader struct {
	cluster   *session.Cluster
	hedgeMin  time.Duration
	locations *locationCache
	scheduler batchScheduler
	getStates sync.Pool // of *getState
	count     counters

	// byKey is the number of gets that will ask by key although they know a location; see
	// readCall.prefersKey.
	byKey atomic.Int32
}

// NewReader returns a Reader that can be used until the cluster is closed.
func NewReader(cluster *session.Cluster, cfg Config) *Reader {
	rd := &Reader{cluster: cluster, hedgeMin: cfg.HedgeMin, locations: newLocationCache(cfg.MaxLocations)}
	rd.getStates.New = func() any { return newGetState(rd) }
	return rd
}

// Get reads a key's record, or returns kvd.ErrNotFound. It stores a value in dst[:cap(dst)] if it
// fits, and allocates otherwise.
func (rd *Reader) Get(ctx context.Context, key, dst []byte, opts Options) (Record, error) {
	if err := rd.cluster.Namespace().CheckKey(key); err != nil {
		return Record{}, err
	}
	// Check the context up front, because shared memory reads never consult it.
	if ctx.Err() != nil {
		return Record{}, rd.cluster.AbortError(ctx, "get", "not started", nil)
	}
	r := readCall{Reader: rd, Options: opts, ctx: ctx, key: key, dst: dst}
	r.g = rd.acquire(key)
	err := r.get()
	r.g.release()
	if r.stop != nil {
		r.stop()
	}
	if err != nil {
		return Record{}, err
	}
	return r.record, nil
}

// whyDisabled returns the setting that rules out one-sided reads, or reasonNone.
func (rd *Reader) whyDisabled() reason {
	switch {
	case rd.cluster.Config().Transport == session.TransportGRPC:
		return reasonForced
	case !rd.cluster.Namespace().OneSided:
		return reasonTwoSided
	}
	return reasonNone
}

// withDeadline limits the time of a read.
func (rd *Reader) withDeadline(ctx context.Context, opts Options) (context.Context, context.CancelFunc) {
	if opts.Brief {
		return rd.cluster.WithFallbackTimeout(ctx)
	}
	return rd.cluster.WithDeadline(ctx)
}

// now returns the time by which values expire.
func (rd *Reader) now() time.Time { return rd.cluster.Config().Clock.Now() }
