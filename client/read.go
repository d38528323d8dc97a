package client

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/loccache"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// attemptTimeout bounds the READs of one attempt, so that a hung node delays a get only briefly
	// before the route is refreshed.
	attemptTimeout = 250 * time.Millisecond
	// minBandwidth is the transfer rate, in bytes per second, assumed when computing the timeout
	// for a large object.
	minBandwidth = 10 << 20
	// maxSpins limits retries caused by concurrent writes before falling back to gRPC.
	maxSpins = 24
	// maxRouteRetries limits unsuccessful route refreshes before falling back to gRPC. The limit is
	// higher during an election, when gRPC could not serve the read either.
	maxRouteRetries         = 4
	maxRouteRetriesElection = 40
	// maxRouteRetriesWeak replaces maxRouteRetries for Session and Stale reads, which gRPC can
	// serve without a leader.
	maxRouteRetriesWeak = 1
)

// timeoutFor returns the timeout for an attempt that reads n bytes.
func timeoutFor(n int) time.Duration {
	return attemptTimeout + time.Duration(n)*time.Second/minBandwidth
}

// readCall holds the state of one Get across all of its attempts.
type readCall struct {
	c           *Client
	ctx         context.Context
	stop        context.CancelFunc // set by ensureDeadline
	g           *getState
	key         []byte
	dst         []byte
	buf         *Buffer // used instead of dst if not nil
	borrow      bool    // the result may alias a scratch buffer or a gRPC response
	consistency Consistency
	lag         lagBound

	value  Value         // the result; returning it through every call would cost a copy each time
	object layout.Object // the last object that passed its checksum
	why    reason        // why the last attempt failed
	last   error         // last gRPC error, for error messages

	seen  [4]collision // other keys found under this key's fingerprint
	nSeen int

	spins        int
	routeRetries int
	tables       int // number of index table refreshes
	backoff      *conn.Backoff
}

// verdict is the outcome of a read attempt.
type verdict uint8

const (
	failed verdict = iota // the cause is in readCall.why
	present
	absent
)

// Get reads a key into newly allocated memory. It returns [ErrNotFound] if the key does not exist
// and [ErrUnavailable] if the read does not complete before the deadline. To read a large value in
// bounded memory, use [Client.Open].
func (c *Client) Get(ctx context.Context, key []byte, opts ...ReadOption) (Value, error) {
	return c.GetInto(ctx, key, nil, opts...)
}

// GetInto is like [Client.Get] but stores the value in dst[:cap(dst)] if it fits, and allocates
// otherwise. A one-sided read does not allocate if the key's location is cached and dst is large
// enough. The caller must not access dst during the call.
//
// To avoid copying the value as well, use a [Buffer].
func (c *Client) GetInto(ctx context.Context, key, dst []byte, opts ...ReadOption) (Value, error) {
	return c.getInto(ctx, key, dst, nil, false, opts)
}

// getInto reads a key into dst or buf. The usable flag, which comes from buf.begin, says whether
// buf may be written to.
func (c *Client) getInto(
	ctx context.Context, key, dst []byte, buf *Buffer, usable bool, opts []ReadOption,
) (Value, error) {
	v, err := c.getStored(ctx, key, dst, buf, usable, opts)
	if large, ok := err.(*chunked); ok {
		return c.getChunked(ctx, large, dst, buf)
	}
	return v, err
}

// getStored is like getInto but does not read the chunks of a large value. It returns the value's
// manifest as a *chunked error instead.
func (c *Client) getStored(
	ctx context.Context, key, dst []byte, buf *Buffer, usable bool, opts []ReadOption,
) (Value, error) {
	v, err := c.readKey(ctx, key, dst, buf, usable, opts)
	if err != nil && c.Origin() != "" && needsResolve(err) {
		err = c.resolveKey(ctx, key, 0)
	}
	return v, err
}

// readKey is like getStored but never consults an origin.
func (c *Client) readKey(
	ctx context.Context, key, dst []byte, buf *Buffer, usable bool, opts []ReadOption,
) (Value, error) {
	consistency, lag := c.readOptions(opts)
	err := c.checkKey(key)
	// Check the context up front, because shared memory reads never consult it.
	if err == nil && ctx.Err() != nil {
		err = c.abortError(ctx, "get", "not started", nil)
	}
	if err != nil {
		if usable {
			buf.end()
		}
		return Value{}, err
	}
	r := readCall{c: c, ctx: ctx, key: key, dst: dst, buf: buf, consistency: consistency, lag: lag}
	r.g = c.acquire(key)
	if usable {
		r.g.sink = buf
	}
	err = r.get()
	r.g.release()
	if r.stop != nil {
		r.stop()
	}
	return r.value, err
}

// lagBound is the limit set by WithMaxLag.
type lagBound struct {
	entries uint64
	set     bool
}

func (c *Client) readOptions(opts []ReadOption) (Consistency, lagBound) {
	consistency, lag := c.cfg.Consistency, lagBound{}
	for i := range opts {
		if opts[i].consistency != DefaultConsistency {
			consistency = opts[i].consistency
		}
		if opts[i].limitLag {
			lag = lagBound{opts[i].maxLag, true}
		}
	}
	return min(consistency, Stale), lag
}

func (c *Client) checkKey(key []byte) error {
	switch limit := c.cluster().maxKey; {
	case len(key) == 0:
		return fmt.Errorf("%w: empty key: keys must be 1 to %d bytes", ErrInvalid, c.keyLimit())
	case len(key) > layout.MaxKeySize || limit > 0 && len(key) > limit:
		return fmt.Errorf("%w: key of %d bytes exceeds the limit of %d", ErrInvalid, len(key), c.keyLimit())
	case layout.IsChunkKey(key):
		return fmt.Errorf("%w: keys that start with %d 0xff bytes are reserved", ErrInvalid, len(layout.ChunkPrefix))
	}
	return nil
}

func (c *Client) keyLimit() int {
	if limit := c.cluster().maxKey; limit > 0 && limit < layout.MaxKeySize {
		return limit
	}
	return layout.MaxKeySize
}

// get performs the read and sets r.value if it succeeds.
func (r *readCall) get() error {
	switch k := r.c.cluster(); {
	case r.c.cfg.Transport == TransportGRPC:
		return r.overGRPC(reasonForced)
	case !k.oneSided:
		return r.overGRPC(reasonTwoSided)
	case k.immutable && r.consistency == Linearizable:
		if ok, err := r.immutable(); ok {
			return err
		}
	}
	return r.oneSided()
}

// oneSided retries quorum-checked reads from the leader until one succeeds, the read falls back to
// gRPC or the call times out. Session and Stale reads first try the replicas on each iteration,
// since they do not need a leader.
func (r *readCall) oneSided() error {
	sh := r.g.sh
	for {
		if r.consistency != Linearizable {
			if ok, err := r.relaxed(); ok {
				return err
			}
		}
		rt := sh.route.Load()
		switch {
		case rt == nil || rt.leader.ended.Load():
			r.why = reasonNoRoute
		case !r.caughtUp(rt.leader):
			r.why = reasonBehind
		default:
			switch r.attempt(rt) {
			case present:
				return r.accept(rt.leader)
			case absent:
				r.countGet(rt.leader)
				return ErrNotFound
			}
		}
		if r.why.final() {
			return r.overGRPC(r.why)
		}
		r.c.count.retries[r.why].Add(1)
		if err := r.checkDone(); err != nil {
			return err
		}
		if !r.prepareRetry(rt) {
			return r.overGRPC(r.why)
		}
		r.g = r.g.nextAttempt()
	}
}

// final reports whether retrying the one-sided read cannot help.
func (w reason) final() bool {
	switch w {
	case reasonIncomplete, reasonNoRegion, reasonNoTransport, reasonTwoSided, reasonForced, reasonQuorumSize:
		return true
	}
	return false
}

// prepareRetry refreshes metadata or waits, depending on why the last attempt failed. It returns
// false if the read should fall back to gRPC.
func (r *readCall) prepareRetry(rt *route) bool {
	switch r.why {
	case reasonTorn, reasonPending, reasonMoved, reasonTornBucket, reasonRegion, reasonTooLong:
		r.spins++
		return r.spin()
	case reasonLayout, reasonNoTable:
		return r.retryWithTable(rt)
	}
	r.ensureDeadline()
	if r.why == reasonSlow && rt.leader.stalled.Load() > 0 {
		// The leader's connection is stalled, so retry only if the route has changed.
		sh := r.g.sh
		return sh.route.Load() != rt || !r.c.refreshedRecently(sh) && r.c.refreshRoute(r.ctx, sh, rt) != nil
	}
	if r.why == reasonVoters && !r.c.confirmable(rt) {
		return false // the route is correct, but too few voters allow one-sided reads
	}
	if r.c.refreshRoute(r.ctx, r.g.sh, rt) != nil {
		return true
	}
	r.routeRetries++
	limit := maxRouteRetries
	switch {
	case r.why != reasonNoRoute:
	case r.consistency != Linearizable:
		limit = maxRouteRetriesWeak
	case r.c.electing(r.g.sh):
		limit = maxRouteRetriesElection
	}
	return r.routeRetries <= limit && r.pause()
}

// retryWithTable refreshes the address of the leader's index table if it is outdated, and reports
// whether to retry the read.
func (r *readCall) retryWithTable(rt *route) bool {
	if r.why == reasonLayout {
		r.spins++
		info := rt.leader.replicas[r.g.sh.id].info.Load()
		if a := &r.g.requests[0]; info != nil && r.g.n > 0 && a.rec.LayoutGen == info.tableGen {
			return r.spin() // only the cached location was stale
		}
	}
	r.tables++
	if r.why == reasonNoTable && r.tables > 1 || r.tables > maxSpins {
		return false
	}
	r.ensureDeadline()
	r.c.refreshTable(r.ctx, r.g.sh, rt.leader)
	return r.spin()
}

// spin waits for a concurrent write to finish, first by yielding and then by sleeping. It returns
// false after maxSpins calls.
func (r *readCall) spin() bool {
	switch {
	case r.spins > maxSpins:
		return false
	case r.spins <= 4:
		runtime.Gosched()
		return true
	default:
		r.ensureDeadline()
		return syncutil.Sleep(r.ctx, min(20*time.Microsecond<<(r.spins-4), 2*time.Millisecond))
	}
}

// pause backs off before the next attempt. It returns early if a session or route changes.
func (r *readCall) pause() bool {
	r.ensureDeadline()
	if r.backoff == nil {
		r.backoff = r.c.newBackoff(r.g.sh.id)
	}
	return r.c.pauseFor(r.ctx, r.backoff.Next())
}

func (c *Client) pauseFor(ctx context.Context, d time.Duration) bool {
	changed := c.changed.Changed()
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-changed:
	case <-c.ctx.Done():
		return false
	case <-ctx.Done():
		return false
	}
	return true
}

// ensureDeadline applies CallTimeout if the call has no deadline. Only slow paths call it, so the
// fast path allocates no context.
func (r *readCall) ensureDeadline() {
	if r.stop == nil {
		r.ctx, r.stop = r.c.withDeadline(r.ctx)
	}
}

// withDeadline applies CallTimeout if ctx has no deadline.
func (c *Client) withDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, c.cfg.CallTimeout)
}

// checkDone returns an error if the call's context is done or the Client is closed.
func (r *readCall) checkDone() error {
	if r.ctx.Err() == nil && r.c.ctx.Err() == nil {
		return nil
	}
	return r.c.abortError(r.ctx, "get", r.why.String(), r.last)
}

// abortError returns the error for a call ended by its context or by Close.
func (c *Client) abortError(ctx context.Context, op, why string, last error) error {
	switch err := ctx.Err(); {
	case c.ctx.Err() != nil:
		return fmt.Errorf("%s: %w", op, ErrClosed)
	case errors.Is(err, context.Canceled):
		return fmt.Errorf("%s: %w", op, err)
	case last != nil:
		return fmt.Errorf("%s: %w (%s): %w: %v", op, ErrUnavailable, why, context.DeadlineExceeded, last)
	default:
		return fmt.Errorf("%s: %w (%s): %w", op, ErrUnavailable, why, context.DeadlineExceeded)
	}
}

// attempt tries once to read the key from the route's leader, with a quorum check.
func (r *readCall) attempt(rt *route) verdict {
	g, s, c := r.g, rt.leader, r.c
	switch {
	case s.conn == nil:
		return r.fail(s.why)
	case len(rt.voters) == 0:
		return r.fail(reasonQuorumSize)
	case s.stalled.Load() > 0:
		return r.fail(reasonSlow)
	}
	loc, ok := c.cache.Get(g.hash, s.epoch)
	if !ok || s.bytesAt(loc.Place.Region, loc.Place.Offset) < uint64(loc.Length) {
		c.count.cacheMisses.Add(1)
		return r.attemptCold(rt)
	}
	c.count.cacheHits.Add(1)
	buf := g.objectBuffer(int(loc.Length))
	g.begin(rt, loc.Place, buf)
	if why := r.confirm(rt, loc.Gen); why != reasonNone {
		if why == reasonLayout {
			c.cache.Remove(g.hash, s.epoch, loc)
		}
		return r.fail(why)
	}
	switch r.validate(buf, loc.Place, loc.Version) {
	case live:
		return present
	case expired:
		return r.confirmedAbsent(rt)
	}
	c.cache.Remove(g.hash, s.epoch, loc)
	c.count.retries[reasonMoved].Add(1)
	r.g = g.nextAttempt()
	return r.attemptCold(rt)
}

// attemptCold is like readCall.attempt for a key whose location is not cached.
func (r *readCall) attemptCold(rt *route) verdict {
	s := rt.leader
	info := s.replicas[r.g.sh.id].info.Load()
	if info == nil || info.table.ID == 0 {
		return r.fail(reasonNoTable)
	}
	if s.query != nil {
		if v, ok := r.attemptQuery(rt, info); ok {
			return v
		}
		r.g = r.g.nextAttempt()
	}
	return r.attemptBuckets(rt, info)
}

// attemptBuckets walks the key's bucket chain. It reads the object of each slot with a matching
// fingerprint before it reads the next bucket, since the first such slot is usually the right one.
func (r *readCall) attemptBuckets(rt *route, info *replicaInfo) verdict {
	s := rt.leader
	for f := (chainWalk{}); ; {
		if why := r.walk(s, info.table, &f); why != reasonNone {
			return r.fail(why)
		}
		for _, slot := range f.candidates[:f.n] {
			if v, ok := r.attemptSlot(rt, slot, info.tableGen); ok {
				return v
			}
			f.incomplete = true
			r.g = r.g.nextAttempt()
		}
		if !f.ended {
			continue
		}
		if why := f.absence(); why != reasonNone {
			return r.fail(why)
		}
		// To prove that the key is absent, the control records must be read after the last bucket.
		// Any records that were read with an earlier candidate object are too old, so read them
		// again.
		r.g.begin(rt, layout.Place{}, nil)
		if why := r.confirm(rt, info.tableGen); why != reasonNone {
			return r.fail(why)
		}
		return r.confirmedAbsent(rt)
	}
}

// attemptSlot reads the object that an index slot points to, with a quorum check. ok is false if
// the slot belongs to another key.
func (r *readCall) attemptSlot(rt *route, slot layout.Slot, gen uint64) (v verdict, ok bool) {
	s, at := rt.leader, slot.Place()
	buf, why := r.slotBuffer(s, slot)
	if why != reasonNone {
		return r.fail(why), true
	}
	r.g.begin(rt, at, buf)
	if why := r.confirm(rt, gen); why != reasonNone {
		return r.fail(why), true
	}
	switch j := r.validate(buf, at, 0); j {
	case live:
		r.cacheObject(s, at, gen)
		return present, true
	case expired:
		return r.confirmedAbsent(rt), true
	case otherKey:
		if !r.isCollision(slot) {
			return r.fail(reasonMoved), true
		}
		return failed, false
	default:
		return r.fail(j.reason()), true
	}
}

// collision records a slot that pointed to another key's object.
type collision struct {
	slot    layout.Slot
	version uint64
}

// isCollision reports whether a slot that led to another key is likely a fingerprint collision. The
// first time, the block may simply have been reused between the bucket and object READs, so the
// lookup is retried. Seeing the same slot and version again indicates a collision. Even then, the
// lookup must not report the key as absent; see package layout.
func (r *readCall) isCollision(slot layout.Slot) bool {
	if layout.HashKey(r.c.cluster().seed, r.object.Key).Fingerprint() != slot.Fingerprint() {
		return false
	}
	now := collision{slot, r.object.Version}
	for _, s := range r.seen[:r.nSeen] {
		if s == now {
			return true
		}
	}
	r.seen[r.nSeen%len(r.seen)] = now
	r.nSeen = min(r.nSeen+1, len(r.seen))
	return false
}

func (r *readCall) fail(why reason) verdict {
	r.why = why
	return failed
}

// confirmedAbsent ends an attempt that passed the quorum check and found no value. It makes later
// Session reads require at least the leader's applied index, so that they cannot return a deleted
// value.
func (r *readCall) confirmedAbsent(rt *route) verdict {
	if a := &r.g.requests[0]; a.state.Load() == requestDone && a.leader {
		storeMax(&r.g.sh.index, a.rec.Applied)
	}
	return absent
}

// accept returns the validated object to the caller and records its version, so that later Session
// reads do not return older state.
func (r *readCall) accept(s *session) error {
	r.countGet(s)
	s.reads.add(r.g.hash.Tag(r.g.sh.id), len(r.object.Value))
	storeMax(&r.g.sh.index, r.object.Version)
	if o := &r.object; o.Flags&layout.FlagManifest != 0 {
		return foundManifest(r.key, o.Value, o.Version, o.Expiry)
	}
	return r.deliver(r.object.Value, r.object.Version, r.object.Expiry)
}

func (r *readCall) countGet(s *session) { r.c.count.gets[r.consistency][s.via].Add(1) }

// deliver sets r.value, copying data to the caller's memory if necessary.
func (r *readCall) deliver(data []byte, version uint64, expiry int64) (err error) {
	switch {
	case r.borrow:
	case r.buf != nil:
		if data, err = r.buf.store(data, r.g.sink != nil); err != nil {
			return err
		}
	case r.dst == nil || cap(r.dst) < len(data):
		data = slices.Clip(append([]byte{}, data...))
	default:
		data = append(r.dst[:0], data...)
	}
	r.value.Data, r.value.Version, r.value.Expires = data, version, expires(expiry)
	return nil
}

// expires converts Unix milliseconds to a time, mapping zero to the zero time.
func expires(unixMS int64) time.Time {
	if unixMS == 0 {
		return time.Time{}
	}
	return time.UnixMilli(unixMS)
}

// cacheObject caches the validated object's location. It also prefetches the descriptor of the
// object's memory region, since a server-side lookup can return a region that this session has not
// seen.
func (r *readCall) cacheObject(s *session, at layout.Place, gen uint64) {
	r.c.prefetchRegion(s, at)
	r.c.cache.Put(r.g.hash, s.epoch, loccache.Location{
		Place: at, Length: uint32(layout.ObjectSize(len(r.object.Key), len(r.object.Value))),
		Version: r.object.Version, Gen: gen,
	})
}

// objectStatus is the result of validating an object.
type objectStatus uint8

const (
	live objectStatus = iota
	expired
	otherKey
	pending
	torn
	moved // superseded, deleted, evicted or not the expected version
)

func (j objectStatus) reason() reason {
	switch j {
	case pending:
		return reasonPending
	case torn:
		return reasonTorn
	default:
		return reasonMoved
	}
}

// validate decodes b into r.object and checks its checksum, key, state, version and expiry.
func (r *readCall) validate(b []byte, at layout.Place, version uint64) objectStatus {
	if r.object.Decode(b, r.c.cluster().seed, at) != layout.Valid {
		return torn
	}
	return r.c.objectStatus(&r.object, r.key, version)
}

// objectStatus checks an object that has passed its checksum. Single and batched reads both go
// through it. If version is nonzero, the object must have that version.
func (c *Client) objectStatus(o *layout.Object, key []byte, version uint64) objectStatus {
	switch {
	case string(o.Key) != string(key):
		return otherKey
	case o.State == layout.StateNone || o.State == layout.StatePending:
		return pending
	case o.State != layout.StateLive:
		return moved
	case version != 0 && o.Version != version:
		return moved
	}
	if o.Expiry != 0 && o.Expiry <= c.cfg.Clock.Now().UnixMilli() {
		return expired
	}
	return live
}
