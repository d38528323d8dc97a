package read

import (
	"slices"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// relaxed serves a Stale read from the nearest replica. ok is false if no replica could serve it.
func (r *readCall) relaxed() (ok bool, err error) {
	replicas := r.nearest()
	for _, health := range [...]nodehealth.State{nodehealth.Healthy, nodehealth.Slow} {
		for _, s := range replicas {
			if s.Ended() || s.Health.State() != health {
				continue
			}
			switch r.attemptAt(s) {
			case present:
				r.noteKeyRead(s, true, 0) // A stale get need not read the control record.
				return true, r.accept(s)
			case absent:
				r.countGet(s)
				return true, kvd.ErrNotFound
			}
			if r.why == reasonLargeValue {
				return true, r.overGRPC(r.why)
			}
			r.count.retries[r.why].Add(1)
			r.g = r.g.nextAttempt()
			if err := r.checkDone(); err != nil {
				return true, err
			}
		}
	}
	return false, nil
}

// nearest returns the replicas to read from, nearest first. If the value is known to have at least
// layout.BulkSize bytes, the list starts at the leader, since followers do not keep such values in
// memory.
func (r *readCall) nearest() []*session.Session {
	replicas := r.cluster.Routes.Nearest(r.g.sh, r.now())
	rt := r.g.sh.Route()
	if rt == nil {
		return replicas
	}
	if i := slices.Index(replicas, rt.Leader); i > 0 {
		loc, ok := r.locations.Get(r.g.hash, rt.Leader.Incarnation)
		if ok && int(loc.Length) >= layout.ObjectSize(len(r.key), layout.BulkSize) {
			return replicas[i:]
		}
	}
	return replicas
}

// attemptAt tries once to read from the replica behind s, without confirming leadership with a
// quorum.
func (r *readCall) attemptAt(s *session.Session) verdict {
	p := s.Replica(r.g.sh.ID)
	if !r.trusted(p) {
		if why := r.readRecord(s); why != reasonNone {
			return r.fail(why)
		}
	}
	gen := p.Gen()
	if v, ok := r.attemptLocated(s, p, gen); ok {
		return v
	}
	info := p.Info()
	if info == nil || info.Table.ID == 0 {
		s.RefreshTableAsync(r.g.sh)
		return r.fail(reasonNoTable)
	}
	if info.TableGen != gen {
		r.ensureDeadline()
		s.RefreshTable(r.ctx, r.g.sh)
		info = p.Info()
		if info.Table.ID == 0 || info.TableGen != p.Gen() {
			return r.fail(reasonLayout)
		}
	}
	r.count.locationMisses.Add(1)
	return r.attemptUnconfirmed(s, p, info)
}

// attemptLocated reads the key's object from its known location. The second result is false if no
// location is known or the location is stale.
func (r *readCall) attemptLocated(s *session.Session, p *session.Replica, gen uint64) (verdict, bool) {
	g := r.g
	loc, ok := r.locations.Get(g.hash, s.Incarnation)
	if !ok || loc.Gen != gen || s.BytesAt(loc.Place.Region, loc.Place.Offset) < uint64(loc.Length) {
		return failed, false
	}
	r.count.locationHits.Add(1)
	if r.tooLarge(int(loc.Length)) {
		return r.fail(reasonLargeValue), true
	}
	r.count.objectReads.Add(1)
	buf := g.scratch(int(loc.Length))
	if why := g.readOne(r.ctx, s, loc.Place, buf, session.TimeoutFor(len(buf))); why != reasonNone {
		return r.fail(why), true
	}
	// Check again that the known address has not expired (see session.AddressTTL). If this process was
	// paused before the READ, the server may have reused the memory.
	if r.trusted(p) && p.Gen() == gen {
		switch r.validate(buf, loc.Place, loc.Version) {
		case live:
			return present, true
		case expired:
			// An expired object does not prove that the key is absent, because the key may have a
			// newer value.
			return r.fail(reasonMoved), true
		}
	}
	r.locations.Remove(g.hash, s.Incarnation, loc)
	return failed, false
}

// attemptUnconfirmed looks the key up in the replica's index, without a quorum check.
func (r *readCall) attemptUnconfirmed(s *session.Session, p *session.Replica, info *session.ReplicaInfo) verdict {
	if s.Query != nil { // a server-side lookup saves a round trip
		r.g.postQuery(s, info.Table, r.Options)
		switch a, why := r.g.awaitQuery(r.ctx, s); {
		case why == reasonTooLong:
		case why != reasonNone:
			return r.fail(why)
		case a.Kind == layout.AnswerAbsent:
			return r.absentAt(s, info.TableGen)
		case a.Kind == layout.AnswerIncomplete:
			return r.fail(reasonIncomplete)
		case !r.trusted(p) || p.Gen() != info.TableGen:
			return r.fail(reasonLayout)
		case a.Kind == layout.AnswerFound && r.validate(a.Object, a.Place, 0) == live:
			r.noteObjectLocation(s, a.Place, info.TableGen)
			return present
		}
	}
	for f := (chainWalk{}); ; {
		if why := r.walk(s, info.Table, &f); why != reasonNone {
			return r.fail(why)
		}
		for _, slot := range f.candidates[:f.n] {
			if v, ok := r.attemptSlotUnconfirmed(s, p, slot, info.TableGen); ok {
				return v
			}
			f.incomplete = true
		}
		if !f.ended {
			continue
		}
		if why := f.absence(); why != reasonNone {
			return r.fail(why)
		}
		return r.absentAt(s, info.TableGen)
	}
}

func (r *readCall) attemptSlotUnconfirmed(
	s *session.Session, p *session.Replica, slot layout.Slot, gen uint64,
) (verdict, bool) {
	buf, why := r.slotBuffer(s, slot)
	if why != reasonNone {
		return r.fail(why), true
	}
	at := slot.Place()
	r.count.objectReads.Add(1)
	if why := r.g.readOne(r.ctx, s, at, buf, session.TimeoutFor(len(buf))); why != reasonNone {
		return r.fail(why), true
	}
	if !r.trusted(p) || p.Gen() != gen {
		return r.fail(reasonLayout), true
	}
	switch j := r.validate(buf, at, 0); j {
	case live:
		r.noteObjectLocation(s, at, gen)
		return present, true
	case otherKey:
		if !r.isCollision(slot) {
			return r.fail(reasonMoved), true
		}
		return failed, false
	default:
		return r.fail(j.reason()), true
	}
}

// absentAt checks that a key which the lookup did not find is really absent, by reading the control
// record after the buckets. It checks the applied index, because the replica may have been
// recreated empty.
func (r *readCall) absentAt(s *session.Session, gen uint64) verdict {
	if r.Consistency == Linearizable {
		return r.fail(reasonMoved) // proving absence requires a quorum check
	}
	if why := r.readRecord(s); why != reasonNone {
		return r.fail(why)
	}
	rec, _ := layout.DecodeRecord(r.g.record[:])
	if !addressesValid(gen, rec.LayoutGen) {
		return r.fail(reasonLayout)
	}
	if rec.Applied == 0 {
		return r.fail(reasonEmpty)
	}
	return absent
}

// trusted reports whether known addresses on the replica may be used, that is, whether its layout
// generation was observed within session.AddressTTL.
func (r *readCall) trusted(p *session.Replica) bool {
	return r.cluster.Nanos()-p.SeenAt() < int64(session.AddressTTL)
}

// ReadRecord reads the replica's control record and updates its known state.
func (r *readCall) readRecord(s *session.Session) reason {
	slot, ok := s.SlotOn(r.g.sh.ID)
	if !ok {
		return reasonNoTransport
	}
	began := r.cluster.Nanos()
	r.count.recordReads.Add(1)
	at := layout.Place{Offset: uint64(slot) * layout.RecordSize} // in the control region
	if why := r.g.readOne(r.ctx, s, at, r.g.record[:], session.AttemptTimeout); why != reasonNone {
		return why
	}
	rec, _ := layout.DecodeRecord(r.g.record[:])
	if !s.Identifies(&rec, r.g.sh.ID) || rec.Term == layout.RetiredTerm {
		return reasonIdentity
	}
	s.Replica(r.g.sh.ID).Observe(&rec, began)
	return reasonNone
}

// immutable reads a key in an immutable namespace from the nearest replica. Values there never
// change, so a value that is found needs no quorum check. ok is true only if the key was found.
func (r *readCall) immutable() (ok bool, err error) {
	for _, s := range r.nearest() {
		if s.Ended() || s.Health.State() != nodehealth.Healthy {
			continue
		}
		if r.attemptAt(s) == present && r.object.Flags&layout.FlagImmutable != 0 {
			return true, r.accept(s)
		}
		r.g = r.g.nextAttempt()
		break // fall back to a read with a quorum check
	}
	return false, nil
}
