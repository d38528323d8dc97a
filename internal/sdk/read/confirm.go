package read

import (
	"time"

	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// begin submits a request to the shard's leader that reads the object and then the leader's control
// record. If dst is empty, only the control record is read.
func (g *getState) begin(rt *session.Route, at layout.Place, dst []byte) {
	g.n = 1
	req := &g.requests[0]
	req.slot = rt.Slot
	req.voter = rt.Self
	req.leader = true
	req.late = false
	req.at, req.dst = at, dst
	req.submit(rt.Leader)
}

// confirm waits until the control records of the leader and of a quorum of voters show that the
// route's leader is still current, and then returns reasonNone. Otherwise it returns the reason for
// the failure. gen is the layout generation of the addresses that the attempt used.
//
// Linearizability requires every control record to be read after the get began. This holds because
// each get creates its own requests, and a request never joins a batch that is already posted.
func (r *readCall) confirm(rt *session.Route, gen uint64) reason {
	g := r.g
	var deadline time.Time // set only after a request becomes overdue
	for {
		var t tally
		g.tally(&t, rt, gen)
		switch {
		case t.leaderFailure != reasonNone:
			return t.leaderFailure
		case t.leader && termConfirmed(rt, t.confirmed):
			r.count.confirmed.Add(1)
			req := &g.requests[0]
			req.s.Replica(g.sh.ID).Observe(&req.rec, 0)
			return reasonNone
		}
		if g.requestVoters(rt, t.expected) {
			if !deadline.IsZero() {
				r.count.hedges.Add(1)
			}
			continue
		}
		if !t.outstanding {
			return t.voterFailure
		}
		limit := r.hedgeDelay(g)
		if !deadline.IsZero() {
			limit = time.Until(deadline)
			if limit <= 0 {
				return reasonSlow
			}
		}
		if g.await(r.ctx, limit) {
			continue
		}
		if r.ctx.Err() != nil {
			return reasonSlow
		}
		if deadline.IsZero() {
			deadline = time.Now().Add(session.TimeoutFor(len(g.requests[0].dst)))
		}
		g.markLate()
	}
}

// termConfirmed reports whether the voters in the bitmask, which know of no newer term, prove that
// the route's leader is current. Only a quorum does, because a deposed leader may not know of the
// new one.
func termConfirmed(rt *session.Route, voters uint8) bool {
	return rt.Quorum.Reached(voters) || chaos.Broken(chaos.NoConfirmation)
}

// tally summarizes the responses to the control record READs of one read attempt.
type tally struct {
	leader        bool   // the leader's control record confirms the client's known route
	confirmed     uint8  // bitmask of voters that have no newer term, including the leader
	expected      uint8  // bitmask of voters that have confirmed, or are pending and not overdue
	outstanding   bool   // at least one request is in flight
	leaderFailure reason // why the leader's request failed, if it did
	voterFailure  reason // the reason to report if no quorum is reached
}

// tally records in t which voters have confirmed the route so far and which are still pending.
func (g *getState) tally(t *tally, rt *session.Route, gen uint64) {
	t.voterFailure = reasonVoters
	for i := range g.n {
		req := &g.requests[i]
		if req.state.Load() != requestDone {
			t.outstanding = true
			if !req.late {
				t.expected |= req.voter
			}
			continue
		}
		why := req.check(rt, gen)
		switch {
		case why == reasonNone:
			t.leader = t.leader || req.leader
			t.confirmed |= req.voter
			t.expected |= req.voter
		case req.leader:
			t.leaderFailure = why
			return
		case why == reasonTerm:
			t.voterFailure = reasonTerm
		}
	}
}

// check validates the request's control record against the route.
func (req *readRequest) check(rt *session.Route, gen uint64) reason {
	switch {
	case req.err != nil:
		return readError(req.err)
	case !req.s.Identifies(&req.rec, req.g.sh.ID):
		return reasonIdentity
	}
	why := checkRecord(rt, &req.rec, req.expectedTerm(rt), req.leader)
	if why == reasonNone && req.leader && !addressesValid(gen, req.rec.LayoutGen) {
		return reasonLayout
	}
	return why
}

// addressesValid reports whether addresses that were learned in one layout generation of a replica
// hold in its current one. A replica starts a new generation to invalidate all the addresses that
// clients know.
func addressesValid(learned, current uint64) bool {
	return learned == current || chaos.Broken(chaos.LayoutGenIgnored)
}

// checkRecord validates a control record against the given term. The leader flag says whether the record
// came from the route's leader or from another voter.
func checkRecord(rt *session.Route, rec *layout.Record, term uint64, leader bool) reason {
	switch {
	case rec.Term > term, leader && rec.ServedTerm != term:
		return reasonTerm
	case leader && rec.ConfigID != rt.ConfigID && !chaos.Broken(chaos.ConfigIgnored):
		return reasonConfig
	}
	return reasonNone
}

// expectedTerm returns the term that the leader must be serving and that no voter may exceed.
func (req *readRequest) expectedTerm(rt *session.Route) uint64 {
	if chaos.Broken(chaos.RouteWithObject) {
		if l := &req.g.requests[0]; l.state.Load() == requestDone && l.rec.ServedTerm != 0 {
			return l.rec.ServedTerm
		}
	}
	return rt.Term
}

// requestVoters requests the control records of enough additional voters to reach a quorum. The
// expected bitmask holds the voters that have confirmed or whose response is pending and not
// overdue. requestVoters reports whether it submitted any request.
func (g *getState) requestVoters(rt *session.Route, expected uint8) (submitted bool) {
	for !rt.Quorum.Reached(expected) {
		var tried uint8
		for i := range g.n {
			tried |= g.requests[i].voter
		}
		bit, s, slot := g.reader.bestVoter(g.sh.ID, rt, tried)
		if bit == 0 {
			return submitted
		}
		req := &g.requests[g.n]
		g.n++
		req.slot = slot
		req.voter = bit
		req.leader = false
		req.late = false
		req.dst = nil
		req.submit(s)
		expected |= bit
		submitted = true
	}
	return submitted
}

// confirmable reports whether a quorum of voters could be read one-sided. A disconnected voter is
// considered readable, since it may reconnect. A voter with a gRPC-only session is not.
func (rd *Reader) confirmable(rt *session.Route) bool {
	readable := rt.Self
	for i, id := range rt.Voters {
		if s := rd.cluster.Members.Session(id); s == nil || s.Conn != nil {
			readable |= 1 << i
		}
	}
	return rt.Quorum.Reached(readable)
}

// bestVoter returns the nearest voter that has not been tried. The first result is the voter's bit
// in the voter bitmask, or zero if there is no such voter.
func (rd *Reader) bestVoter(
	shard uint32, rt *session.Route, tried uint8,
) (bit uint8, best *session.Session, slot uint32) {
	for i, id := range rt.Voters {
		b := uint8(1) << i
		if b == rt.Self || tried&b != 0 {
			continue
		}
		s := rd.cluster.Members.Session(id)
		if s == nil || s.Health.State() == nodehealth.Failed {
			continue
		}
		if at, ok := s.SlotOn(shard); ok && (best == nil || s.Distance() < best.Distance()) {
			bit = b
			best = s
			slot = at
			if s.Sync {
				break // nothing is nearer than shared memory
			}
		}
	}
	return bit, best, slot
}

// markLate marks pending requests as late so that readCall.confirm tries other voters. A late voter
// is deprioritized until it responds.
func (g *getState) markLate() {
	for i := range g.n {
		req := &g.requests[i]
		if req.late || req.state.Load() == requestDone {
			continue
		}
		g.reader.scheduler.markLate(req)
		if req.leader {
			continue
		}
		req.late = true
		req.s.Health.Late()
	}
}

// hedgeDelay returns how long to wait for pending requests before trying other voters.
func (r *readCall) hedgeDelay(g *getState) time.Duration {
	var latency time.Duration
	for i := range g.n {
		if req := &g.requests[i]; req.state.Load() != requestDone {
			latency = max(latency, req.s.Latency())
		}
	}
	return min(max(r.hedgeMin, 3*latency), session.AttemptTimeout)
}
