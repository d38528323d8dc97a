package read

import (
	"context"
	"runtime"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// maxSpins limits retries caused by concurrent writes before falling back to gRPC.
	maxSpins = 24
	// maxRouteRetries limits unsuccessful route refreshes before falling back to gRPC. The limit is
	// higher during an election, when gRPC could not serve the read either.
	maxRouteRetries         = 4
	maxRouteRetriesElection = 40
	// maxRouteRetriesStale replaces maxRouteRetries for Stale reads, which gRPC can serve without
	// a leader.
	maxRouteRetriesStale = 1
	// getsByKey is the number of locations in a row that must prove current before gets rely on them
	// again.
	getsByKey = 16
)

// readCall holds the state of one Get across all of its attempts.
type readCall struct {
	*Reader
	Options
	ctx  context.Context
	stop context.CancelFunc // set by ensureDeadline
	g    *getState
	key  []byte
	dst  []byte

	record Record        // the result; returning it through every call would cost a copy each time
	object layout.Object // the last object that passed its checksum
	why    reason        // why the last attempt failed

	seen  [4]collision // other keys found under this key's fingerprint
	nSeen int

	spins        int
	routeRetries int
	tables       int // number of index table refreshes
	backoff      *backoff.Backoff
}

// verdict is the outcome of a read attempt.
type verdict uint8

const (
	failed verdict = iota // the cause is in readCall.why
	present
	absent
)

// get chooses the protocol and sets r.record if it succeeds.
func (r *readCall) get() error {
	if why := r.whyDisabled(); why != reasonNone {
		return r.overGRPC(why)
	}
	if r.cluster.Namespace().HitsAreCurrent() && r.Consistency == Linearizable {
		if ok, err := r.immutable(); ok {
			return err
		}
	}
	return r.oneSided()
}

// OneSided retries quorum-checked reads from the leader until one succeeds, the read falls back to
// gRPC or the call times out. Stale reads first try the replicas on each iteration,
// since they do not need a leader.
func (r *readCall) oneSided() error {
	sh := r.g.sh
	for {
		if r.Consistency != Linearizable {
			if ok, err := r.relaxed(); ok {
				return err
			}
		}
		rt := sh.Route()
		switch {
		case rt == nil || rt.Leader.Ended():
			r.why = reasonNoRoute
		default:
			switch r.attempt(rt) {
			case present:
				r.noteKeyRead(rt.Leader, true, r.g.requests[0].rec.Applied)
				return r.accept(rt.Leader)
			case absent:
				r.noteKeyRead(rt.Leader, false, r.g.requests[0].rec.Applied)
				r.countGet(rt.Leader)
				return kvd.ErrNotFound
			}
		}
		if r.why.final() {
			return r.overGRPC(r.why)
		}
		r.count.retries[r.why].Add(1)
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
	case reasonIncomplete, reasonNoRegion, reasonNoTransport, reasonTwoSided, reasonForced, reasonQuorumSize,
		reasonLargeValue:
		return true
	}
	return false
}

// prepareRetry refreshes metadata or waits, depending on why the last attempt failed. It returns
// false if the read should fall back to gRPC.
func (r *readCall) prepareRetry(rt *session.Route) bool {
	switch r.why {
	case reasonTorn, reasonPending, reasonMoved, reasonTornBucket, reasonRegion, reasonTooLong:
		r.spins++
		return r.spin()
	case reasonLayout, reasonNoTable:
		return r.retryWithTable(rt)
	}
	r.ensureDeadline()
	if r.why == reasonSlow && rt.Leader.Health.State() == nodehealth.Failed {
		// The leader's connection is stalled, so retry only if the route has changed.
		sh := r.g.sh
		routes := r.cluster.Routes
		return sh.Route() != rt || (!routes.RefreshedRecently(sh) && routes.Refresh(r.ctx, sh, rt) != nil)
	}
	if r.why == reasonVoters && !r.confirmable(rt) {
		return false // the route is correct, but too few voters allow one-sided reads
	}
	if r.cluster.Routes.Refresh(r.ctx, r.g.sh, rt) != nil {
		return true
	}
	r.routeRetries++
	limit := maxRouteRetries
	switch {
	case r.why != reasonNoRoute:
	case r.Consistency != Linearizable:
		limit = maxRouteRetriesStale
	case r.cluster.Routes.Electing(r.g.sh):
		limit = maxRouteRetriesElection
	}
	return r.routeRetries <= limit && r.pause()
}

// retryWithTable refreshes the address of the leader's index table if it is outdated, and reports
// whether to retry the read.
func (r *readCall) retryWithTable(rt *session.Route) bool {
	if r.why == reasonLayout {
		r.spins++
		info := rt.Leader.Replica(r.g.sh.ID).Info()
		if a := &r.g.requests[0]; info != nil && r.g.n > 0 && a.rec.LayoutGen == info.TableGen {
			return r.spin() // only the known location was stale
		}
	}
	r.tables++
	if (r.why == reasonNoTable && r.tables > 1) || r.tables > maxSpins {
		return false
	}
	r.ensureDeadline()
	rt.Leader.RefreshTable(r.ctx, r.g.sh)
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
		delay := backoff.Backoff{Min: 20 * time.Microsecond, Max: 2 * time.Millisecond}
		return syncutil.Sleep(r.ctx, delay.Delay(r.spins-4))
	}
}

// pause backs off before the next attempt. It returns early if a session or route changes.
func (r *readCall) pause() bool {
	r.ensureDeadline()
	if r.backoff == nil {
		r.backoff = r.cluster.NewBackoff(r.g.sh.ID)
	}
	return r.cluster.Pause(r.ctx, r.backoff.Next())
}

// ensureDeadline applies CallTimeout if the call has no deadline. Only slow paths call it, so the
// fast path allocates no context.
func (r *readCall) ensureDeadline() {
	if r.stop == nil {
		r.ctx, r.stop = r.withDeadline(r.ctx, r.Options)
	}
}

// checkDone returns an error if the call's context is done or the Client is closed.
func (r *readCall) checkDone() error {
	if r.ctx.Err() == nil && r.cluster.Context().Err() == nil {
		return nil
	}
	return r.cluster.AbortError(r.ctx, "get", r.why.String(), nil)
}

// whyUnusable returns the reason why a route allows no one-sided read, or reasonNone.
func whyUnusable(rt *session.Route) reason {
	switch {
	case rt.Leader.Conn == nil:
		return reasonNoTransport
	case len(rt.Voters) == 0:
		return reasonQuorumSize
	case rt.Leader.Health.State() == nodehealth.Failed:
		return reasonSlow
	}
	return reasonNone
}

// attempt tries once to read the key from the route's leader, with a quorum check.
func (r *readCall) attempt(rt *session.Route) verdict {
	g := r.g
	s := rt.Leader
	if why := whyUnusable(rt); why != reasonNone {
		return r.fail(why)
	}
	loc, ok := r.locations.Get(g.hash, s.Incarnation)
	if !ok || s.BytesAt(loc.Place.Region, loc.Place.Offset) < uint64(loc.Length) {
		r.count.locationMisses.Add(1)
		return r.attemptCold(rt)
	}
	if r.prefersKey(s, loc) {
		return r.attemptByKey(rt, loc)
	}
	r.count.locationHits.Add(1)
	if r.tooLarge(int(loc.Length)) {
		return r.fail(reasonLargeValue)
	}
	buf := g.scratch(int(loc.Length))
	g.begin(rt, loc.Place, buf)
	if why := r.confirm(rt, loc.Gen); why != reasonNone {
		if why == reasonLayout {
			r.locations.Remove(g.hash, s.Incarnation, loc)
		}
		return r.fail(why)
	}
	switch r.validate(buf, loc.Place, loc.Version) {
	case live:
		return present
	case expired:
		return absent
	}
	r.locations.Remove(g.hash, s.Incarnation, loc)
	r.count.retries[reasonMoved].Add(1)
	if s.Query != nil {
		r.byKey.Store(getsByKey)
	}
	r.g = g.nextAttempt()
	return r.attemptCold(rt)
}

// prefersKey reports whether to look the key up although its location is known.
//
// A server-side lookup takes one round trip, like the READ of a current location, whereas an outdated
// location takes two. Lookups are therefore better while other clients overwrite the keys. Otherwise
// READs are, because concurrent gets send them as one request. A lookup of a large value would also
// need another copy.
func (r *readCall) prefersKey(s *session.Session, loc location) bool {
	return s.Query != nil && loc.Length <= defaultQueryResponse-layout.AnswerHeaderSize && r.byKey.Load() > 0
}

// attemptByKey looks the key up, and notes whether its known location would have served.
func (r *readCall) attemptByKey(rt *session.Route, loc location) verdict {
	v := r.attemptCold(rt)
	switch {
	case v == present && r.object.Version == loc.Version:
		r.byKey.Add(-1)
	case v == present:
		r.byKey.Store(getsByKey)
	default:
		r.locations.Remove(r.g.hash, rt.Leader.Incarnation, loc)
	}
	return v
}

// attemptCold is like readCall.attempt for a key whose location is not known.
func (r *readCall) attemptCold(rt *session.Route) verdict {
	s := rt.Leader
	info := s.Replica(r.g.sh.ID).Info()
	if info == nil || info.Table.ID == 0 {
		return r.fail(reasonNoTable)
	}
	if s.Query != nil {
		if v, ok := r.attemptQuery(rt, info); ok {
			return v
		}
		r.g = r.g.nextAttempt()
	}
	return r.attemptBuckets(rt, info)
}

// attemptBuckets walks the key's bucket chain. It reads the object of each slot with a matching
// fingerprint before it reads the next bucket, since the first such slot is usually the right one.
func (r *readCall) attemptBuckets(rt *session.Route, info *session.ReplicaInfo) verdict {
	s := rt.Leader
	for f := (chainWalk{}); ; {
		if why := r.walk(s, info.Table, &f); why != reasonNone {
			return r.fail(why)
		}
		for _, slot := range f.candidates[:f.n] {
			if v, ok := r.attemptSlot(rt, slot, info.TableGen); ok {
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
		if why := r.confirm(rt, info.TableGen); why != reasonNone {
			return r.fail(why)
		}
		return absent
	}
}

// attemptSlot reads the object that an index slot points to, with a quorum check. ok is false if
// the slot belongs to another key.
func (r *readCall) attemptSlot(rt *session.Route, slot layout.Slot, gen uint64) (v verdict, ok bool) {
	s, at := rt.Leader, slot.Place()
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
		r.noteObjectLocation(s, at, gen)
		return present, true
	case expired:
		return absent, true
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
	if layout.HashKey(r.cluster.Namespace().Seed, r.object.Key).Fingerprint() != slot.Fingerprint() {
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

func (r *readCall) noteKeyRead(s *session.Session, found bool, appliedIndex uint64) {
	if !r.Unreported {
		s.NoteKeyRead(r.g.hash.Tag(r.g.sh.ID), found, appliedIndex)
	}
}

// accept returns the validated object to the caller.
func (r *readCall) accept(s *session.Session) error {
	o := &r.object
	r.countGet(s)
	if !r.Unreported {
		s.NoteBytes(kvdv1.Tier_TIER_MEMORY, r.valueBytes(o))
		s.NoteHit(r.g.hash.Tag(r.g.sh.ID))
	}
	if err := r.record.describe(o, r.Options); err != nil {
		return err
	}
	switch {
	case r.record.Manifest != nil:
	case r.dst == nil || cap(r.dst) < len(o.Value):
		r.record.Data = slices.Clip(append([]byte{}, o.Value...))
	default:
		r.record.Data = append(r.dst[:0], o.Value...)
	}
	return nil
}

func (r *readCall) countGet(s *session.Session) { r.count.gets[r.Consistency][s.Via].Add(1) }

// noteObjectLocation remembers the validated object's location. It also prefetches the descriptor of the
// object's memory region, since a server-side lookup can return a region that this session has not
// seen.
func (r *readCall) noteObjectLocation(s *session.Session, at layout.Place, gen uint64) {
	s.PrefetchRegion(at)
	r.locations.Put(r.g.hash, s.Incarnation, location{
		Place: at, Length: uint32(r.object.Size()),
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
	if r.object.Decode(b, r.cluster.Namespace().Seed, at) != layout.Valid {
		return torn
	}
	return r.objectStatus(&r.object, r.key, version)
}

// objectStatus checks an object that has passed its checksum. Single and batched reads both go
// through it. If version is nonzero, the object must have that version.
func (rd *Reader) objectStatus(o *layout.Object, key []byte, version uint64) objectStatus {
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
	if o.Expiry != 0 && o.Expiry <= rd.now().UnixMilli() {
		return expired
	}
	return live
}
