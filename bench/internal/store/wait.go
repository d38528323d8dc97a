package store

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/bench/internal/harness"
)

// waitSpacing is the time between the starts of overlapping waits.
const waitSpacing = 30 * time.Millisecond

// waitLengths has a short and a long wait, because kvd polls less often the longer it has waited.
var waitLengths = []time.Duration{10 * time.Millisecond, 3 * time.Second}

func (b *benchmark) wait(ctx context.Context, r *harness.Run) error {
	if err := r.RequireDisk(); err != nil {
		return err
	}
	for _, name := range []string{harness.KVD, etcd} {
		if err := r.Sub(func(r *harness.Run) error { return b.waitWith(ctx, r, name) }); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

func (b *benchmark) waitWith(ctx context.Context, r *harness.Run, name string) error {
	servers, err := systems[name].start(ctx, r)
	if err != nil {
		return err
	}
	var writer, waiter waitConn
	for _, c := range []*waitConn{&writer, &waiter} {
		dialed, err := systems[name].dial(ctx, workload{Addresses: servers.Addresses})
		if err != nil {
			return err
		}
		*c = dialed.(waitConn)
		defer (*c).Close()
	}
	rng := rand.New(rand.NewPCG(harness.Seed, 0))
	keys := makeKeys(len(waitLengths)*b.waits, harness.Seed)
	for n, length := range waitLengths {
		millis := make([]float64, b.waits)
		var g errgroup.Group
		for i := range millis {
			// The jitter spreads the puts over the interval between two polls.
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
	ctx, cancel := context.WithTimeout(ctx, delay+harness.ReadyTimeout)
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
