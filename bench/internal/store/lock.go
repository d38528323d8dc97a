package store

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/daemon"
)

const (
	lockClients = 8
	lockHold    = 50 * time.Millisecond
	// lockDurations is the length of a round, in multiples of --duration. It gives each client several turns.
	lockDurations = 4
)

// lockWith has several clients take one lock in a loop, and reports the longest that any call has waited.
func (b *benchmark) lockWith(ctx context.Context, r *harness.Run, name string, servers harness.Servers) error {
	clients, err := dialWaiters(ctx, r, name, servers, lockClients)
	if err != nil {
		return err
	}
	k := makeKeys(1, harness.Seed)[0]
	var longest, all []float64
	for range b.rounds {
		millis, err := contend(ctx, clients, k, lockDurations*b.duration)
		if err != nil {
			return err
		}
		longest = append(longest, slices.Max(millis))
		all = append(all, millis...)
	}
	result := r.Add("Longest wait of 8 clients that each hold a lock for 50 ms", name, "ms", longest...)
	result.Details = map[string]float64{"p50 ms": harness.Median(all)}
	return nil
}

// contend runs one round, and returns the milliseconds that each call has waited for the lock.
func contend(ctx context.Context, clients []waitConn, k key, duration time.Duration) ([]float64, error) {
	end := time.Now().Add(duration)
	ctx, cancel := context.WithDeadline(ctx, end.Add(daemon.ReadyTimeout))
	defer cancel()
	millis := make([][]float64, len(clients))
	g, ctx := errgroup.WithContext(ctx)
	for i, c := range clients {
		g.Go(func() error {
			for time.Now().Before(end) {
				called := time.Now()
				unlock, err := c.lock(ctx, k)
				if err != nil {
					return err
				}
				millis[i] = append(millis[i], time.Since(called).Seconds()*1e3)
				time.Sleep(lockHold)
				if err := unlock(ctx); err != nil {
					return err
				}
			}
			return nil
		})
	}
	err := g.Wait()
	return slices.Concat(millis...), err
}
