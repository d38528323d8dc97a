package store

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/bench/internal/harness"
)

// idleClients share the waiters, as the hosts of a job would.
const idleClients = 8

// idleWith measures the rate of one caller's puts with and without waiters for other keys.
func (b *benchmark) idleWith(ctx context.Context, r *harness.Run, name string, servers harness.Servers) error {
	waiters, err := dialWaiters(ctx, r, name, servers, idleClients)
	if err != nil {
		return err
	}
	puts := b.workloadOf(comparison{workload: workload{Op: opPut, Processes: 1, Callers: 1}}, name, servers)
	writers, err := r.StartWorkers(ctx, puts.Processes, prepareLoad{puts})
	if err != nil {
		return err
	}
	counts := []int{0, b.keys}
	rates, err := harness.Alternate(b.rounds, counts, func(count int) (float64, error) {
		stop := startIdleWaiters(ctx, waiters, count)
		harness.Settle(ctx, servers.PIDs)
		begin := time.Now()
		samples, err := harness.CallAll[sample](writers, func(int) harness.Request {
			return round{Begin: begin, Seed: rand.Uint64()}
		})
		if err := errors.Join(err, stop()); err != nil {
			return 0, err
		}
		return merge(samples).perSecond(), nil
	})
	if err != nil {
		return err
	}
	for _, count := range counts {
		r.Add(fmt.Sprintf("Put, 1 caller, %d idle waiters", count), name, "keys/s", rates[count]...)
	}
	return nil
}

// startIdleWaiters starts waits for distinct keys that nobody writes. stop ends them, and returns an error
// if any had ended before.
func startIdleWaiters(ctx context.Context, clients []waitConn, count int) (stop func() error) {
	ctx, cancel := context.WithCancel(ctx)
	var g errgroup.Group
	for i := range count {
		text := fmt.Sprint("idle/", i)
		g.Go(func() error {
			err := clients[i%len(clients)].wait(ctx, key{text: text, bytes: []byte(text)})
			if ctx.Err() != nil {
				return nil
			}
			return errors.Join(fmt.Errorf("the wait for %s has ended", text), err)
		})
		if i%len(clients) == 0 {
			time.Sleep(time.Millisecond) // so that the servers keep up, and are idle soon after the last
		}
	}
	return func() error {
		cancel()
		return g.Wait()
	}
}
