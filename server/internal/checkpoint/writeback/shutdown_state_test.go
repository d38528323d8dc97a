package writeback

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A shutdownStep is one report to a node that is shutting down, and the state that must follow.
type shutdownStep struct {
	after time.Duration // since the previous step
	want  shutdownState

	changes, sent       int64
	dirty, open, cached int64 // pieces
	others              int64 // nodes that still need a report
	all                 bool  // whether the whole cluster shuts down
	servers, holders    bool  // whether only most servers do, or only too many of the nodes that take copies
	writers, receiving  bool
	lateRequest         bool
	pollAge             time.Duration
	noPoll              bool
	noLeader, unknown   bool
}

func (step shutdownStep) apply(s *shutdown) {
	b := &kvdv1.Backlog{Changes: step.changes, SentBytes: step.sent, AwaitsLateRequest: step.lateRequest}
	if step.noLeader {
		s.updateWithoutLeader(b, !step.unknown, step.writers)
		return
	}
	dep := &kvdv1.Dependence{
		DirtyPieces:      step.dirty,
		OpenPieces:       step.open,
		CachedPieces:     step.cached,
		OtherNodes:       step.others,
		QuorumShutsDown:  step.all || step.servers,
		TooFewStay:       step.all || step.holders,
		WritersConnected: step.writers,
		Receiving:        step.receiving,
	}
	if !step.noPoll {
		dep.PollAgeMs = new(step.pollAge.Milliseconds())
	}
	s.update(&kvdv1.AnnounceShutdownResponse{Backlog: b, Dependence: dep}, time.Now())
}

func TestShutdownTransitions(t *testing.T) {
	const (
		timeout = 3 * time.Second // between savePause and pollLimit
		tick    = time.Millisecond
	)
	for name, tc := range map[string]struct {
		cacheNode     bool
		first, second []shutdownStep // by stage
		leavesWrites  bool
	}{
		"other nodes stay": {
			first: []shutdownStep{
				{writers: true, want: stateAnnouncing},
				{after: signalSkew, pollAge: tick, want: stateAnnouncing},
				{writers: true, want: stateServed},
			},
			second: []shutdownStep{
				{changes: 1, pollAge: tick, want: stateConfirming},
				{changes: 1, others: 1, want: stateFinished},
			},
		},
		"the whole cluster waits for a last save": {
			first: []shutdownStep{
				{all: true, want: statePaused},
				{after: time.Second, all: true, writers: true, want: stateServing},
				{after: savePause - tick, all: true, want: statePaused},
				{after: tick, all: true, want: stateServed},
			},
			second: []shutdownStep{
				{after: timeout, all: true, changes: 1, want: stateFlushing},
				{after: timeout - tick, all: true, others: 1, want: stateLingering},
				{all: true, want: stateFinished},
			},
		},
		"the servers stay, but too few holders": {
			first: []shutdownStep{
				{holders: true, writers: true, want: stateServing},
				{holders: true, want: statePaused},
				{after: timeout, holders: true, want: stateServed},
			},
			second: []shutdownStep{{holders: true, changes: 1, others: 1, want: stateFinished}},
		},
		"the holders stay, but too few servers": {
			first: []shutdownStep{
				{servers: true, writers: true, want: stateAnnouncing},
				{after: signalSkew, servers: true, writers: true, want: stateServed},
			},
			second: []shutdownStep{
				{servers: true, changes: 1, want: stateFlushing},
				{servers: true, others: 1, want: stateLingering},
				{servers: true, want: stateFinished},
			},
		},
		"an unconfirmed report is no reason to linger": {second: []shutdownStep{
			{after: pollLimit - tick, open: 1, noPoll: true, want: stateFlushing},
			{after: tick, cached: 1, noPoll: true, want: stateFinished},
		}},
		"a writer never saves": {first: []shutdownStep{
			{all: true, writers: true, want: stateServing},
			{after: timeout, all: true, writers: true, want: stateServed},
		}},
		"a writer waits for its uploads": {first: []shutdownStep{
			{after: timeout, all: true, writers: true, changes: 1, want: stateServing},
			{after: timeout, all: true, writers: true, changes: 1, want: stateServed},
		}},
		"a writer is killed": {
			first: []shutdownStep{
				{after: timeout, open: 2, want: stateServing},
				{after: timeout, open: 1, want: stateServing},
				{after: timeout, open: 1, want: stateServed},
			},
			second: []shutdownStep{{open: 1, want: stateFinished}},
		},
		"a writer never pauses": {
			first: []shutdownStep{
				{open: 1, want: stateServing},
				{after: maxServeTimeouts*timeout - tick, open: 1, receiving: true, want: stateServing},
				{after: tick, open: 1, receiving: true, want: stateServed},
			},
			second: []shutdownStep{{open: 1, want: stateFlushing}, {want: stateFinished}},
		},
		"each kind of progress extends the wait": {second: []shutdownStep{
			{dirty: 2, changes: 2, want: stateFlushing},
			{after: timeout, dirty: 2, changes: 2, sent: 9, want: stateFlushing},
			{after: timeout, dirty: 2, changes: 1, want: stateFlushing},
			{after: timeout, dirty: 2, changes: 1, sent: 1, want: stateFlushing},
			{after: timeout, dirty: 1, changes: 1, want: stateFlushing},
			{after: timeout, dirty: 1, changes: 1, lateRequest: true, want: stateFlushing},
			{want: stateFinished},
		}},
		"sending the same bytes again is no progress": {leavesWrites: true, second: []shutdownStep{
			{dirty: 1, sent: 9, want: stateFlushing},
			{after: timeout - tick, dirty: 1, want: stateFlushing},
			{after: tick, dirty: 1, sent: 9, cached: 1, want: stateFinished},
		}},
		"the leader never polls": {leavesWrites: true, second: []shutdownStep{
			{after: pollLimit - tick, changes: 1, noPoll: true, want: stateConfirming},
			{after: tick, changes: 1, noPoll: true, want: stateFinished},
		}},
		"lingering times out": {
			first: []shutdownStep{{after: timeout, want: stateServed}},
			second: []shutdownStep{
				{after: timeout - tick, cached: 1, want: stateLingering},
				{after: tick, cached: 1, want: stateFinished},
			},
		},
		"a cache node has no vote": {cacheNode: true, second: []shutdownStep{
			{all: true, others: 1, want: stateFinished},
		}},
		"no leader and an empty queue": {
			first: []shutdownStep{
				{noLeader: true, writers: true, want: stateServing},
				{after: savePause, noLeader: true, want: stateServed},
			},
			second: []shutdownStep{{noLeader: true, want: stateFinished}},
		},
		"no leader and an unknown queue": {leavesWrites: true, second: []shutdownStep{
			{noLeader: true, unknown: true, want: stateFlushing},
			{after: timeout, noLeader: true, unknown: true, want: stateFinished},
		}},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				s := newShutdown("runs", timeout, !tc.cacheNode, time.Now())
				run := func(stage string, steps []shutdownStep) {
					for i, step := range steps {
						time.Sleep(step.after)
						step.apply(s)
						require.Equal(t, step.want, s.state, "step %d of the %s stage", i, stage)
						require.Equal(t, i == len(steps)-1, s.state.endsStage())
					}
				}
				run("first", tc.first)
				if tc.second != nil {
					s.stop()
					run("second", tc.second)
					require.Equal(t, tc.leavesWrites, s.leavesWrites())
				}
			})
		})
	}
}
