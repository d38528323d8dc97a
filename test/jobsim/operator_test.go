package jobsim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// settleTimeout is how long after the end of all faults the jobs must work again. A request to the
// bucket that got no answer alone holds up its key for a minute and a half.
const settleTimeout = 4 * time.Minute

// An operator looks after the cluster for one round, but only once its events have ended. It does
// what the guides say about an alarm, provided that the ledger knows a cause for it.
type operator struct {
	*simulation
	// earlier has a writer of each root that was opened before the round, and writes nothing.
	earlier []*session
}

func newOperator(s *simulation) *operator {
	o := &operator{simulation: s}
	for _, root := range s.roots() {
		c, err := s.dialWriter(s.t.Context(), "an idle process", "operator", root)
		require.NoError(s.t, err)
		o.earlier = append(o.earlier, c)
	}
	return o
}

// settle waits until each job has saved and flushed a new checkpoint, and the cluster is healthy.
func (o *operator) settle() {
	for _, j := range o.jobs {
		j.hurries.Store(true)
		defer j.hurries.Store(false)
	}
	began := time.Now()
	o.awaitSparedJobs(began)
	o.bucket.setDeniedDir("")
	arrived := time.Now()
	o.await(jobsGoOn, arrived, func() error {
		var problems []error
		for _, root := range o.roots() {
			problems = append(problems, o.attend(root))
		}
		for _, j := range o.jobs {
			problems = append(problems, j.hasFlushedSince(began))
		}
		return errors.Join(problems...)
	})
	for _, c := range o.earlier {
		ctx, cancel := context.WithTimeout(o.t.Context(), 5*time.Second)
		_ = o.flush(ctx, c) // It may fail. If it succeeds, the ledger checks that it was right to.
		cancel()
		require.NoError(o.t, c.Close())
	}
	o.await(jobsGoOn, arrived, func() error {
		if report := o.fleet.health(); report.Verdict != health.Healthy {
			return errors.New(describeHealth(report))
		}
		return nil
	})
	o.ledger.endRound()
	o.events.endRound()
	o.logf("the round is over")
}

// awaitSparedJobs leaves the troubles of some jobs as they are until each of the others has flushed
// a checkpoint that it began after the given time.
func (o *operator) awaitSparedJobs(ended time.Time) {
	isTroubled := func(j *job) bool { return o.ledger.causesOf(j.dir) != causes{} }
	spared := slices.DeleteFunc(slices.Clone(o.jobs), isTroubled)
	if len(spared) == 0 || len(spared) == len(o.jobs) {
		return
	}
	o.await(jobsAreIsolated, ended, func() (err error) {
		for _, j := range spared {
			err = errors.Join(err, j.hasFlushedSince(ended))
		}
		return err
	})
}

// await waits until there is no problem, at most until settleTimeout after the faults have ended.
func (o *operator) await(p promise, ended time.Time, problem func() error) {
	for !o.failed() {
		time.Sleep(2 * time.Second)
		err := problem()
		if err == nil {
			return
		}
		if time.Since(ended) > settleTimeout {
			o.violate(p, "%v after the last fault: %v", settleTimeout, err)
		}
	}
}

func (j *job) hasFlushedSince(t time.Time) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.flushed.Before(t) {
		return fmt.Errorf("%s has flushed no new checkpoint (its last error: %w)", j.name, j.lastError)
	}
	return nil
}

// attend runs "kvctl flush", and answers the alarm that it may raise. It returns nil if there is
// none.
func (o *operator) attend(root string) error {
	ctx, cancel := context.WithTimeout(o.t.Context(), 20*time.Second)
	defer cancel()
	c, err := o.dialKvctl(ctx, root)
	if err != nil {
		return err
	}
	defer c.Close()
	alarm := o.flush(ctx, c)
	causes := o.ledger.causesOf(root)
	switch {
	case errors.Is(alarm, kvd.ErrPossibleLoss) && !causes.serversLost && !causes.holdersLost:
		o.violate(noFalseAlarm, "nothing under %s can have been lost, but: %v", root, alarm)
	case errors.Is(alarm, kvd.ErrPossibleLoss):
		err = o.acknowledge(ctx, c)
	case errors.Is(alarm, kvd.ErrValueLost) && causes.holdersLost && !o.rollsBack:
		o.logf("the operator rolls %s back", root)
		err = o.rollBack(ctx, c)
	case errors.Is(alarm, kvd.ErrOriginConflict) && (causes.revived || causes.conflicted):
		err = o.keepWhatTheBucketHas(ctx, c)
	}
	return errors.Join(alarm, err)
}

// acknowledge accepts the losses under a session's directory or, if kvd cannot tell them from those
// of other directories, in its whole namespace.
func (o *operator) acknowledge(ctx context.Context, c *session) error {
	o.logf("the operator acknowledges a loss in %s", c.dir)
	for _, root := range o.roots() {
		if contains(c.dir, root) {
			o.ledger.lossAcknowledged(root)
		}
	}
	err := c.Client.AcknowledgeLoss(ctx)
	if !errors.Is(err, kvd.ErrPossibleLoss) || c.dir == namespaceOf(c.dir) {
		return err
	}
	whole, err := o.dialKvctl(ctx, namespaceOf(c.dir))
	if err != nil {
		return err
	}
	defer whole.Close()
	return o.acknowledge(ctx, whole)
}

func (o *operator) rollBack(ctx context.Context, c *session) error {
	plan, err := c.Client.PlanRollback(ctx)
	if err != nil {
		return err
	}
	o.ledger.rollingBack(c.dir)
	return c.Client.RollBack(ctx, plan)
}

// keepWhatTheBucketHas answers a conflict with a rollback if kvd offers one after a revival, and
// otherwise discards the changes of the one key.
func (o *operator) keepWhatTheBucketHas(ctx context.Context, c *session) error {
	plan, err := c.Client.PlanRollback(ctx)
	if err != nil {
		return err
	}
	if plan.Changes > 0 && o.ledger.causesOf(c.dir).revived {
		o.logf("the operator rolls back the recovered changes of %s", c.dir)
		return o.rollBack(ctx, c)
	}
	backlog, err := c.Backlog(ctx)
	if err != nil {
		return err
	}
	key := strings.TrimPrefix(backlog.BlockedKey, c.Prefix())
	if !errors.Is(backlog.Err, kvd.ErrOriginConflict) {
		return backlog.Err
	}
	o.logf("the operator discards the changes of %s, which conflict", key)
	o.ledger.discarding(c.dir, key[strings.Index(key, "job-"):])
	return c.Client.Resolve(ctx, []byte(key), core.Discard)
}
