package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
)

// A waitSubject is a writer and a waiter with separate clients.
type waitSubject struct {
	name string
	put  func(ctx context.Context, key string) error
	wait func(ctx context.Context, key string) error // returns once a new key has been put
}

// waitSpacing is the time between the starts of overlapping trials.
const waitSpacing = 30 * time.Millisecond

func newWait() *cobra.Command {
	var f nodeFlags
	var trials uint
	cmd := &cobra.Command{
		Use:   "wait",
		Short: "Measure the time from a put to its waiter's return, against etcd's watch",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return f.run(cmd, map[string]string{"trials": fmt.Sprint(trials)}, func(ctx context.Context, r *benchRun) error {
				if r.report.Machine.Filesystem == "tmpfs" {
					return errTmpfs
				}
				r.report.Columns = []string{"waiter", "has waited for", "p50 ms", "p90 ms"}
				b := waitBench{benchRun: r, flags: &f, trials: max(int(trials), 1)}
				r.recordFailure("kvd", b.withSystem(ctx, "kvd", b.measureKVD))
				r.recordFailure("etcd", b.withSystem(ctx, "etcd", b.measureEtcd))
				return ctx.Err()
			})
		},
	}
	cmd.Flags().UintVar(&trials, "trials", 100, "puts for each row")
	f.define(cmd)
	return cmd
}

type waitBench struct {
	*benchRun
	flags  *nodeFlags
	trials int
}

func (b waitBench) withSystem(ctx context.Context, name string, measure func(context.Context, []string) error) error {
	d := &deployment{dir: filepath.Join(b.dir, name), flags: b.flags}
	defer d.stop()
	if err := systems[name].start(ctx, d); err != nil {
		return err
	}
	b.report.Settings[name] = d.description
	return measure(ctx, d.addresses)
}

func (b waitBench) measureKVD(ctx context.Context, endpoints []string) error {
	writer, err := client.Dial(ctx, client.Config{Endpoints: endpoints})
	if err != nil {
		return err
	}
	defer writer.Close()
	for _, transport := range []string{"shm", "tcp"} {
		waiter, err := client.Dial(ctx, client.Config{Endpoints: endpoints, Transport: transport})
		if err != nil {
			return err
		}
		err = b.measure(ctx, waitSubject{
			name: "kvd over " + transport,
			put: func(ctx context.Context, key string) error {
				_, err := writer.Put(ctx, []byte(key), []byte("1"))
				return err
			},
			wait: func(ctx context.Context, key string) error {
				_, err := waiter.Wait(ctx, []byte(key), 0)
				return err
			},
		})
		_ = waiter.Close()
		if err != nil {
			return err
		}
	}
	return nil
}

func (b waitBench) measureEtcd(ctx context.Context, endpoints []string) error {
	cfg := clientv3.Config{Endpoints: endpoints, DialTimeout: readyTimeout}
	writer, err := clientv3.New(cfg)
	if err != nil {
		return err
	}
	defer writer.Close()
	waiter, err := clientv3.New(cfg)
	if err != nil {
		return err
	}
	defer waiter.Close()
	return b.measure(ctx, waitSubject{
		name: "etcd",
		put: func(ctx context.Context, key string) error {
			_, err := writer.Put(ctx, key, "1")
			return err
		},
		wait: func(ctx context.Context, key string) error {
			// A watch from a past revision would be served only by etcd's periodic catch-up.
			events := waiter.Watch(ctx, key)
			if found, err := waiter.Get(ctx, key); err != nil || found.Count > 0 {
				return err
			}
			event, ok := <-events
			if !ok {
				return fmt.Errorf("the watch of %s has ended", key)
			}
			return event.Err()
		},
	})
}

// measure adds a row for each of several lengths of the wait, because kvd polls less often as that grows.
func (b waitBench) measure(ctx context.Context, s waitSubject) error {
	rng := rand.New(rand.NewPCG(b.flags.seed, 0))
	for _, idle := range []time.Duration{10 * time.Millisecond, 100 * time.Millisecond, 3 * time.Second} {
		millis := make([]float64, b.trials)
		var trials errgroup.Group
		for i := range millis {
			// The jitter spreads the puts over the interval between two polls.
			delay := idle + time.Duration(rng.Int64N(int64(idle/8)))
			trials.Go(func() error {
				latency, err := s.trial(ctx, fmt.Sprintf("%s/%v/%d", s.name, idle, i), delay)
				millis[i] = latency.Seconds() * 1e3
				return err
			})
			time.Sleep(waitSpacing)
		}
		if err := trials.Wait(); err != nil {
			return err
		}
		slices.Sort(millis)
		b.report.row(s.name, idle.String(), median(millis), millis[len(millis)*9/10])
	}
	return nil
}

// trial puts a key after a delay, and returns the time from the put's call to its waiter's return.
func (s waitSubject) trial(ctx context.Context, key string, delay time.Duration) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, delay+readyTimeout)
	defer cancel()
	var called, returned time.Time
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		err := s.wait(ctx, key)
		returned = time.Now()
		return err
	})
	g.Go(func() error {
		time.Sleep(delay)
		called = time.Now()
		return s.put(ctx, key)
	})
	err := g.Wait()
	return returned.Sub(called), err
}
