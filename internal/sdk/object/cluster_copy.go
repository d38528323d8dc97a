package object

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Copying through a cluster
//
// A copy that has returned no longer depends on its source. It gets its bytes in one of three ways:
//
//   - It shares the chunks of a large value that the cluster has.
//   - It has the origin copy a large object that only the origin has, and waits for that. awaitcopy.go in
//     package writeback has the protocol.
//   - The client reads and writes the bytes. That is fastest for a small value, and also the remedy if
//     another way fails.
//
// A source outside the directory that the copy declares may belong to another job. The leader does not order
// the copy with that job's changes, so the first two ways need a source that the origin already has.

// maxCopyDelay is how long a server-side copy may wait for other changes before the client sends the bytes.
const maxCopyDelay = 2 * time.Second

// openSource opens the source of a copy. Unlike Namespace.Open, it does not prefetch an origin's
// object, because a server-side copy may make the bytes unnecessary. For a touch, it does not fetch
// a small value either, so the caller may use only the Reader's description of the value.
func (clusterDestination) openSource(ctx context.Context, c *copyCall) (*Reader, error) {
	f, isLive := c.ns.finder.(*liveFinder)
	if !isLive {
		return c.ns.Open(ctx, c.src, read.Linearizable)
	}
	if c.touches() {
		o, err := c.ns.Lookup(ctx, c.src, read.Options{Consistency: read.Linearizable, Attributes: true, OmitValue: true})
		if err != nil {
			return nil, err
		}
		info, err := c.ns.describe(ctx, &o, read.Linearizable)
		if err != nil {
			return nil, err
		}
		return c.ns.newReader(ctx, o, info), nil
	}
	r, err := c.ns.openWith(ctx, f.withoutReading(), c.src, read.Linearizable)
	// A cached listing is good enough for the version that the caller has named, and for an object about which
	// the origin will be asked anyway.
	if err != nil || f.ages.listing == 0 || r.object.InOrigin() || r.info.Version == c.opts.IfSourceVersion {
		return r, err
	}
	_ = r.Close() // never fails
	return c.ns.openWith(ctx, f.uncached().withoutReading(), c.src, read.Linearizable)
}

func (clusterDestination) copy(ctx context.Context, c *copyCall, r *Reader) (Info, error) {
	if c.touches() {
		return c.writeWithoutBytes(ctx, c.newPut(r.info), r)
	}
	if !r.object.InOrigin() {
		return c.copyFromCluster(ctx, r)
	}
	// If OriginKey is set, the source is itself a server-side copy that is still queued. The object
	// behind it was checked when that copy was written, so the origin is not asked again.
	from := r.info
	isCurrent := true
	if r.object.Manifest.OriginKey == "" {
		var err error
		from, isCurrent, err = r.askOrigin(ctx)
		if err != nil {
			return Info{}, err
		}
	}
	p := c.newPut(from)
	if isCurrent && c.originCanCopy(r, from) {
		to, err := c.copyInOrigin(ctx, p, r)
		// An older leader refuses a source outside the declared directory.
		if !errors.Is(err, kvd.ErrInvalid) || !c.crossesDirectories() {
			return to, err
		}
	}
	return c.writeBytes(ctx, p, r)
}

// copyFromCluster copies a value whose bytes the cluster has.
func (c *copyCall) copyFromCluster(ctx context.Context, r *Reader) (Info, error) {
	p := c.newPut(r.info)
	if !c.crossesDirectories() {
		return c.write(ctx, p, r, (*Writer).CopyRange)
	}
	if !r.info.Dirty && r.manifest() != nil {
		// The nodes may have lost the chunks of an uploaded value, which can still be read from the origin.
		if to, err := c.write(ctx, p, r, (*Writer).CopyRange); !errors.Is(err, kvd.ErrValueLost) {
			return to, err
		}
	}
	p.sourceKey = nil
	return c.writeBytes(ctx, p, r)
}

func (c *copyCall) writeBytes(ctx context.Context, p put, r *Reader) (Info, error) {
	return c.write(ctx, p, r, (*Writer).moveRange)
}

// write stores the value that r reads.
func (c *copyCall) write(
	ctx context.Context, p put, r *Reader, transfer func(w *Writer, r *Reader, off, n int64) error,
) (Info, error) {
	// The ETag of an origin's object cannot be derived from its bytes, so copies pass it on.
	source, _ := layout.DecodeAttributes([]byte(r.object.Attributes)) // validated before they were stored
	if c.ns.WritesBack() && p.sourceKey != nil && (r.object.InOrigin() || source.ETag != "") {
		p.Attributes.ETag = r.info.ETag
		p.Attributes = p.Attributes.WithInheritedETag(r.info.ETag)
	}
	w, err := c.ns.create(ctx, p)
	if err != nil {
		return Info{}, err
	}
	_ = transfer(w, r, 0, r.Size()) // Close returns any error
	if err := w.Close(); err != nil {
		return Info{}, err
	}
	stored := w.put.Attributes
	w.info.ETag = cmp.Or(layout.InheritedETag(stored.GatewayETag), stored.ETag, w.info.ETag)
	return w.info, nil
}

// archives are the storage classes whose objects must be restored before they can be copied.
var archives = []string{"GLACIER", "DEEP_ARCHIVE"}

// originCanCopy reports whether a server-side copy is the way to copy an object that only the origin has. In case
// of doubt it is not. If the source is unreadable, the client's own read then fails the call, and nothing is queued.
func (c *copyCall) originCanCopy(r *Reader, from Info) bool {
	ns := c.ns.Info()
	containsSource := func(url string) bool { return strings.HasPrefix(ns.Origin+string(c.src), url) }
	switch {
	case from.Size <= int64(c.ns.inlineLimit()), bytes.HasSuffix(c.dst, []byte("/")):
		return false
	case slices.Contains(archives, from.Headers[layout.StorageClass]), slices.ContainsFunc(ns.NestedURLs, containsSource):
		return false
	case c.ontoItself():
		// Until a server-side copy is made, its readers read the source object, which this one would overwrite.
		return false
	}
	// The copy of another job's object gets that object's ETag, which must also be the ETag of its key.
	return !c.crossesDirectories() || r.object.LacksAttributes()
}

// copyInOrigin queues a server-side copy, and returns once that no longer depends on the source.
func (c *copyCall) copyInOrigin(ctx context.Context, p put, r *Reader) (Info, error) {
	// The leader gives the stub the Attributes.ETag of its source, which an eviction may have overwritten.
	source, _ := layout.DecodeAttributes([]byte(r.object.Attributes)) // validated before they were stored
	p.Attributes = p.Attributes.WithInheritedETag(layout.InheritedETag(source.GatewayETag))
	stub, err := c.writeWithoutBytes(ctx, p, r)
	if err != nil {
		return Info{}, err
	}
	state, err := c.ns.awaitCopy(ctx, stub.Version)
	if err != nil {
		return Info{}, unfinishedCopy(err)
	}
	if state == kvdv1.AwaitServerCopyResponse_STATE_COPIED {
		return stub, nil
	}
	// The stub has met the caller's conditions, and its replacement must not undo a later write.
	p.IfAbsent = false
	p.IfVersion = stub.Version
	p.InOrigin = false
	p.Reservation = nil
	to, err := c.writeBytes(ctx, p, r)
	if errors.Is(err, kvd.ErrConflict) {
		to = stub
		err = c.ns.checkNotDiscarded(ctx, stub.Version)
	}
	if err != nil {
		return Info{}, unfinishedCopy(err)
	}
	return to, nil
}

// checkNotDiscarded is for a server-side copy whose key has another version by now. It succeeds if a later write
// is the reason. A discard changes the version too, but the copy has then not happened.
func (ns *Namespace) checkNotDiscarded(ctx context.Context, version uint64) error {
	state, err := ns.copyState(ctx, version)
	if state == kvdv1.AwaitServerCopyResponse_STATE_MISSING {
		return errors.New("the copy may have been discarded")
	}
	return err
}

// unfinishedCopy returns the error of a call that has queued a server-side copy. It does not wrap the cause, which
// may claim that nothing was written.
func unfinishedCopy(cause error) error {
	err := fmt.Errorf("%w: the bucket has not copied the source (%v); try again", kvd.ErrOutcomeUnknown, cause)
	return conn.WithContextError(err, cause)
}

// DependsOnSource reports whether a key's value would be lost if another program replaced the source of a
// server-side copy. That is so only if the call that queued the copy has not succeeded. If the origin is working
// on the copy, DependsOnSource waits for the outcome.
func (ns *Namespace) DependsOnSource(ctx context.Context, key []byte) (bool, error) {
	o, err := ns.Lookup(ctx, key, read.Options{Consistency: read.Linearizable, OmitValue: true})
	if err != nil || !o.InOrigin() || o.Manifest.OriginKey == "" {
		return false, err
	}
	state, err := ns.awaitCopy(ctx, o.Version)
	return state != kvdv1.AwaitServerCopyResponse_STATE_COPIED, err
}

// awaitCopy waits for as long as the origin is working on a server-side copy, and returns the last state.
func (ns *Namespace) awaitCopy(ctx context.Context, version uint64) (kvdv1.AwaitServerCopyResponse_State, error) {
	for progressed := time.Now(); ; {
		state, err := ns.copyState(ctx, version)
		switch {
		case state == kvdv1.AwaitServerCopyResponse_STATE_COPYING:
			progressed = time.Now()
		case state != kvdv1.AwaitServerCopyResponse_STATE_QUEUED, time.Since(progressed) >= maxCopyDelay:
			return state, err
		}
	}
}

// copyState asks the leader about the server-side copy with the given version.
func (ns *Namespace) copyState(ctx context.Context, version uint64) (kvdv1.AwaitServerCopyResponse_State, error) {
	req := &kvdv1.ServerCopyRequest{NamespaceId: ns.Info().ID, Version: version}
	_, shard := ns.Info().HashKey(layout.WatermarkKey(ns.Info().ID))
	var resp *kvdv1.AwaitServerCopyResponse
	await := func(ctx context.Context, r *conn.Remote) (err error) {
		resp, err = r.ServerCopy.Await(ctx, req)
		return err
	}
	err := ns.layers.Cluster.CallLeader(ctx, "wait for the copy", shard, await)
	if errors.Is(err, kvd.ErrIncompatible) { // an older leader cannot tell, and would not drop a replaced stub
		return kvdv1.AwaitServerCopyResponse_STATE_COPIED, nil
	}
	return resp.GetState(), err
}

// writeWithoutBytes sends a put that takes its value from the source's record or object.
func (c *copyCall) writeWithoutBytes(ctx context.Context, p put, r *Reader) (to Info, err error) {
	if err := p.check(); err != nil {
		return Info{}, err
	}
	p.source = &kvdv1.CopySource{Version: r.info.Version, Size: r.info.Size}
	if r.object.InOrigin() {
		p.source.OriginVersion = []byte(r.object.Manifest.OriginVersion)
	}
	if c.crossesDirectories() && !c.touches() { // the leader ignores the record of such a source
		p.source.Version = r.object.Manifest.ObjectVersion()
	}
	to = Info{Size: r.info.Size, ETag: r.info.ETag, Digest: r.info.Digest, Dirty: r.info.Dirty || !c.ontoItself()}
	to.Version, err = c.ns.commit(ctx, &p, nil, nil)
	return to, err
}
