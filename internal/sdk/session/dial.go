package session

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/outage"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// namespaceGrace is how long Dial retries an unknown namespace, which may have just been created.
const namespaceGrace = 300 * time.Millisecond

// Dial returns a Cluster once one node has accepted a session. It connects to each other node
// when a call first needs it. All of cfg's defaults must have been applied.
func Dial(ctx context.Context, cfg Config) (*Cluster, error) {
	pool, err := conn.NewPool(cfg.Config)
	if err != nil {
		return nil, err
	}
	c := newCluster(cfg, pool)
	if err := c.Transports.init(); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	ctx, cancel := outage.WithTimeout(ctx, cfg.DialTimeout)
	defer cancel()
	err = c.dialFirst(ctx)
	if err == nil && cfg.RequireRDMA {
		err = c.Members.awaitRDMA(ctx)
	}
	if err != nil {
		_ = c.Close() // the dial error is more useful
		return nil, conn.WithContextError(fmt.Errorf("dial: %w", err), ctx.Err())
	}
	pool.Renewal.OnDenial(c.connector.drops.judge)
	return c, nil
}

// dialStagger is how long Dial waits for one endpoint before also trying the next, so that an
// unresponsive host does not cost a full ConnectTimeout.
const dialStagger = 200 * time.Millisecond

// dialFirst opens the first session. It retries until ctx is done as long as any endpoint's failure
// may be temporary.
func (c *Cluster) dialFirst(ctx context.Context) error {
	graceEnds := time.Now().Add(namespaceGrace)
	temporary := func(err error) bool {
		if e, ok := errors.AsType[*conn.Error](err); ok && e.Misconfigured {
			return false
		}
		return conn.Retryable(err) || (errors.Is(err, kvd.ErrUnknownNamespace) && time.Now().Before(graceEnds))
	}
	backoff := c.cfg.NewBackoff(0, reopenMin, c.cfg.RetryMax)
	var last error
	for round := 0; ; round++ {
		s, failures := c.connector.dialRound(ctx, c.RPCTimeout(round))
		if s != nil {
			c.Members.addFirst(s)
			return nil
		}
		for _, err := range failures {
			conn.ReportOutage(ctx, err)
		}
		// Keep the previous errors if ctx interrupted this attempt, because they show the real
		// cause.
		if last == nil || ctx.Err() == nil {
			last = conn.Join(failures)
		}
		if !slices.ContainsFunc(failures, mayBeListening) {
			return fmt.Errorf("%w; check the endpoints, and that the nodes are running", last)
		}
		if !slices.ContainsFunc(failures, temporary) || !syncutil.Sleep(ctx, backoff.Next()) {
			return last
		}
	}
}

// mayBeListening reports whether a failure leaves open that a program listens at its endpoint.
func mayBeListening(err error) bool {
	e, ok := errors.AsType[*conn.Error](err)
	return !ok || !e.Refused
}

// dialRound tries each endpoint once, with staggered starts. It returns the first session that
// opens or, if none does, each endpoint's error.
func (c *connector) dialRound(ctx context.Context, timeout time.Duration) (*Session, []error) {
	if len(c.cfg.Endpoints) > 1 { // a single endpoint needs no check that the cluster IDs agree
		if failures := c.pool.Discover(ctx); failures != nil {
			return nil, failures
		}
	}
	type result struct {
		i   int
		s   *Session
		err error
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan result, len(c.cfg.Endpoints))
	failures := make([]error, len(c.cfg.Endpoints))
	started, open := 0, 0
	// Close any sessions that open after the first.
	defer func() {
		c.tasks.Go(func() {
			for ; open > 0; open-- {
				if r := <-results; r.s != nil {
					r.s.close()
					r.s.stream.stop()
				}
			}
		})
	}()
	for {
		var next <-chan time.Time
		if started < len(failures) {
			i := started
			started++
			if !c.tasks.Go(func() {
				s, err := c.openSession(ctx, c.ctx, c.cfg.Endpoints[i], 0, timeout)
				results <- result{i, s, err}
			}) {
				return nil, []error{kvd.ErrClosed}
			}
			open++
			next = time.After(dialStagger)
		}
		select {
		case r := <-results:
			open--
			if r.s != nil {
				return r.s, nil
			}
			failures[r.i] = r.err
			if open == 0 && started == len(failures) {
				return nil, failures
			}
		case <-next:
		}
	}
}
