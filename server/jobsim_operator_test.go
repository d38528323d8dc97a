package server_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/app/health"
	"github.com/kvd-io/kvd/client"
)

// settleTimeout is how long after the end of all faults the jobs must work again. A request to the
// bucket that got no answer alone holds up its key for a minute and a half.
const settleTimeout = 4 * time.Minute

// An operator looks after the cluster for one round, but only once its events have ended. It does
// what the guides say about an alarm, provided that the ledger knows a cause for it.
type operator struct {
	*simulation
	// earlier has a client of each namespace that was opened before the round, and writes nothing.
	earlier []*session
}

func newOperator(s *simulation) *operator {
	o := &operator{simulation: s}
	for _, namespace := range s.namespaces() {
		c, err := s.dial(s.t.Context(), "an idle process", "operator", namespace)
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
	o.await(began, func() error {
		var problems []error
		for _, namespace := range o.namespaces() {
			problems = append(problems, o.attend(namespace))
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
	o.await(began, func() error {
		if report := o.fleet.health(); report.Verdict != health.Healthy {
			return errors.New(describeHealth(report))
		}
		return nil
	})
	o.ledger.endRound()
	o.logf("the round is over")
}

// await waits until there is no problem, at most until settleTimeout after the faults have ended.
func (o *operator) await(ended time.Time, problem func() error) {
	for !o.failed() {
		time.Sleep(2 * time.Second)
		err := problem()
		if err == nil {
			return
		}
		if time.Since(ended) > settleTimeout {
			o.violate(jobsGoOn, "%v after the last fault: %v", settleTimeout, err)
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
func (o *operator) attend(namespace string) error {
	ctx, cancel := context.WithTimeout(o.t.Context(), 20*time.Second)
	defer cancel()
	c, err := o.dial(ctx, "kvctl", "operator", namespace)
	if err != nil {
		return err
	}
	defer c.Close()
	alarm := o.flush(ctx, c)
	causes := o.ledger.causesOf(namespace)
	switch {
	case errors.Is(alarm, client.ErrPossibleLoss) && !causes.serversLost && !causes.holdersLost && !causes.revived:
		o.violate(noFalseAlarm, "the servers left namespace %s clean, but: %v", namespace, alarm)
	case errors.Is(alarm, client.ErrPossibleLoss):
		o.logf("the operator acknowledges a possible loss in %s", namespace)
		o.ledger.lossAcknowledged(namespace)
		err = c.AcknowledgeLoss(ctx)
	case errors.Is(alarm, client.ErrValueLost) && causes.holdersLost && !o.rollsBack:
		o.logf("the operator rolls %s back", namespace)
		err = o.rollBack(ctx, c)
	case errors.Is(alarm, client.ErrOriginConflict) && causes.revived:
		err = o.keepWhatTheBucketHas(ctx, c)
	}
	return errors.Join(alarm, err)
}

func (o *operator) rollBack(ctx context.Context, c *session) error {
	plan, err := c.PlanRollback(ctx)
	if err != nil {
		return err
	}
	o.ledger.rollingBack(c.Namespace())
	return c.RollBack(ctx, plan)
}

// keepWhatTheBucketHas answers a conflict with a rollback if kvd offers one, and otherwise discards
// the changes of the one key.
func (o *operator) keepWhatTheBucketHas(ctx context.Context, c *session) error {
	plan, err := c.PlanRollback(ctx)
	if err != nil {
		return err
	}
	if plan.Changes > 0 {
		o.logf("the operator rolls back the recovered changes of %s", c.Namespace())
		return o.rollBack(ctx, c)
	}
	backlog, err := c.Backlog(ctx)
	if err != nil {
		return err
	}
	o.logf("the operator discards the changes of %s, which conflict", backlog.BlockedKey)
	o.ledger.discarding(c.Namespace(), backlog.BlockedKey)
	return c.Resolve(ctx, []byte(backlog.BlockedKey), client.Discard)
}
