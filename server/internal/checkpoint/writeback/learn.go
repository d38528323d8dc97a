package writeback

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	learnInterval      = time.Second
	learnRetryInterval = 10 * time.Second
	// learnMaxAge is the maximum age of the cached metadata that learn accepts. A writer usually
	// looks a key up just before writing it, so learn can often reuse that result instead of asking
	// the origin.
	learnMaxAge = time.Minute
	// learnConcurrency is the number of keys that are looked up in the origin at a time, for all
	// jobs together. A key that is known to be absent takes one request to upload instead of two.
	learnConcurrency = 64
)

// learn runs until ctx is done. For each change whose key has no known state in the origin, it
// looks up the origin's object and records it in the Raft log. If the change then stays queued for
// longer than staleAfter, it may replace only that object, and not one that another program has
// written since. learn covers the whole queue, independently of the uploads.
func (u *uploader) learn(ctx context.Context) {
	// from is the Raft log index of the first change whose key may still have to be looked up in
	// the origin.
	var from uint64
	for delay := learnInterval; syncutil.Sleep(ctx, delay); {
		var complete bool
		from, complete = u.learnFrom(ctx, from)
		delay = learnInterval
		if !complete {
			delay = learnRetryInterval
		}
	}
}

// learnFrom calls learnKeys for all queued changes from a Raft log index on. It returns the index
// at which the next pass must begin, and whether all lookups succeeded.
func (u *uploader) learnFrom(ctx context.Context, from uint64) (resume uint64, complete bool) {
	resume = from
	complete = true
	for ctx.Err() == nil {
		changes, err := u.read(from)
		if err != nil {
			return resume, false
		}
		if len(changes) == 0 {
			break
		}
		from = changes[len(changes)-1].Index + 1
		// A failed lookup does not end the pass. Even if the origin is down, the lookups of later
		// keys may succeed from cached metadata.
		if err := u.learnKeys(ctx, changes); err != nil {
			complete = false
		}
		if complete {
			resume = from
		}
	}
	return resume, complete
}

// learnKeys looks up which objects the origin has under the keys of some changes, and records the
// answers in the Raft log. If some lookups fail, it records the others and returns an error.
func (u *uploader) learnKeys(ctx context.Context, changes []*kvdv1.Change) error {
	steps := make([]*kvdv1.WriteBackOp_Step, len(changes))
	var g errgroup.Group
	g.SetLimit(learnConcurrency)
	for i, c := range changes {
		g.Go(func() (err error) {
			steps[i], err = u.learnKey(ctx, c)
			return err
		})
	}
	lookupErr := g.Wait()
	steps = slices.DeleteFunc(steps, func(step *kvdv1.WriteBackOp_Step) bool { return step == nil })
	if len(steps) > 0 {
		if err := u.cluster.Commit(ctx, steps...); err != nil {
			return err
		}
	}
	return lookupErr
}

// learnKey looks up which object the origin has under the key of a change. It returns the Raft log
// operation that records the answer, or nil if there is nothing to record.
func (u *uploader) learnKey(ctx context.Context, c *kvdv1.Change) (*kvdv1.WriteBackOp_Step, error) {
	name := string(layout.WriteBackName(c.Key))
	// Once a write has been queued for longer than staleAfter, it may replace only the origin
	// object that was recorded for its key. Nothing is recorded for a write that is already that
	// old, because the lookup could find a newer object from another program, which the write would
	// then overwrite.
	if isStale(c, u.clock.Now()) || origin.CheckKey(name) != nil {
		return nil, nil
	}
	if known, err := u.queue.OriginState(c.Key); known != nil || err != nil {
		return nil, err
	}
	d, err := u.cluster.Describe(ctx, name)
	if err != nil {
		return nil, err
	}
	return &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_LEARN, Index: c.Index, Origin: originStateOf(d)}, nil
}
