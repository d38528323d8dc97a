package store

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/daemon"
)

// waitSpacing is the time between the starts of overlapping waits.
const waitSpacing = 30 * time.Millisecond

// waitLengths has a short and a long wait, to show whether an idle waiter is slower to wake.
var waitLengths = []time.Duration{10 * time.Millisecond, 3 * time.Second}

// A waitMeasurement measures one system, whose servers are running.
type waitMeasurement func(ctx context.Context, r *harness.Run, name string, servers harness.Servers) error

// waitScenario returns a scenario that measures kvd and etcd in turn.
func waitScenario(name, summary string, measure waitMeasurement) harness.Scenario {
	run := func(ctx context.Context, r *harness.Run) error {
		if err := r.RequireDisk(); err != nil {
			return err
		}
		for _, system := range []string{harness.KVD, etcd} {
			err := r.Sub(func(r *harness.Run) error {
				servers, err := systems[system].start(ctx, r)
				if err != nil {
					return err
				}
				return measure(ctx, r, system, servers)
			})
			if err != nil {
				return fmt.Errorf("%s: %w", system, err)
			}
		}
		return nil
	}
	return harness.Scenario{Name: name, Summary: summary, Run: run}
}

// dialWaiters returns n clients, which are closed when r ends.
func dialWaiters(
	ctx context.Context, r *harness.Run, name string, servers harness.Servers, n int,
) (clients []waitConn, err error) {
	for range n {
		dialed, err := systems[name].dial(ctx, workload{Addresses: servers.Addresses})
		if err != nil {
			return nil, err
		}
		c := dialed.(waitConn)
		r.Cleanup(func() { _ = c.Close() })
		clients = append(clients, c)
	}
	return clients, nil
}

func (b *benchmark) waitWith(ctx context.Context, r *harness.Run, name string, servers harness.Servers) error {
	clients, err := dialWaiters(ctx, r, name, servers, 2)
	if err != nil {
		return err
	}
	writer, waiter := clients[0], clients[1]
	rng := rand.New(rand.NewPCG(harness.Seed, 0))
	keys := makeKeys(len(waitLengths)*b.waits, harness.Seed)
	for n, length := range waitLengths {
		millis := make([]float64, b.waits)
		var g errgroup.Group
		for i := range millis {
			// The jitter keeps the puts from coinciding with any periodic task.
			delay := length + time.Duration(rng.Int64N(int64(length/8)))
			g.Go(func() error {
				latency, err := timeWait(ctx, writer, waiter, keys[n*b.waits+i], delay)
				millis[i] = latency.Seconds() * 1e3
				return err
			})
			time.Sleep(waitSpacing)
		}
		if err := g.Wait(); err != nil {
			return err
		}
		result := r.Add(fmt.Sprint("Notice a put after waiting for ", length), name, "ms", harness.Median(millis))
		result.Details = map[string]float64{"p90 ms": harness.Percentile(millis, 90)}
	}
	return nil
}

// timeWait puts a key after a delay, and returns the time from the put's call to its waiter's return.
func timeWait(ctx context.Context, writer, waiter waitConn, k key, delay time.Duration) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, delay+daemon.ReadyTimeout)
	defer cancel()
	var called, returned time.Time
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		err := waiter.wait(ctx, k)
		returned = time.Now()
		return err
	})
	g.Go(func() error {
		time.Sleep(delay)
		called = time.Now()
		return writer.put(ctx, k, []byte("1"))
	})
	err := g.Wait()
	return returned.Sub(called), err
}
