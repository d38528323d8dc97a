package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/app/devcluster"
	"github.com/kvd-io/kvd/client"
)

// startWithin is the target startup time of a node that stores many keys.
const startWithin = 30 * time.Second

// restart measures the startup time of nodes that hold many values.
type restart struct {
	nodeFlags
	nodes, shards, keys, size, clients, rounds int
}

func newRestart() *cobra.Command {
	var o restart
	arena := byteSize(2 << 30)
	cmd := &cobra.Command{
		Use:           "restart",
		Short:         "Measure how long nodes that store many keys take to restart",
		Long:          "Starts and fills a local cluster. Each round restarts all nodes, once after SIGTERM and once\nafter SIGKILL, and reports the time until they are serving and until a get and a put succeed.",
		Example:       `  go run ./bench restart --keys 5000000 --size 100 --nodes 1`,
		Args:          cobra.NoArgs,
		SilenceUsage:  true,
		SilenceErrors: true,
		RunE:          func(cmd *cobra.Command, _ []string) error { return o.run(cmd, arena) },
	}
	fs := cmd.Flags()
	fs.IntVar(&o.nodes, "nodes", 1, "number of nodes")
	fs.IntVar(&o.shards, "shards", kvdShards, "number of shards")
	fs.IntVar(&o.keys, "keys", 5_000_000, "number of keys")
	fs.IntVar(&o.size, "size", 100, "value size in bytes")
	fs.IntVar(&o.clients, "clients", 512, "concurrent puts during the preload")
	fs.IntVar(&o.rounds, "rounds", 2, "number of restarts after each of SIGTERM and SIGKILL")
	fs.Var(&arena, "arena-size", "arena size per node; should fit all values")
	o.define(cmd)
	return cmd
}

// restartTimes holds the timings of one cluster restart.
type restartTimes struct {
	how     string
	ended   time.Duration // shutdown duration
	serving time.Duration // from start until all nodes are serving
	got     time.Duration // from start until the first successful get
	put     time.Duration // from start until the first successful put
	cpu     time.Duration // total CPU time until the first successful put
}

func (o *restart) run(cmd *cobra.Command, arena byteSize) error {
	if o.nodes < 1 || o.shards < 1 || o.keys < 1 || o.clients < 1 || o.rounds < 1 || o.size < minValueBytes {
		return fmt.Errorf("--nodes %d, --shards %d, --keys %d, --clients %d, --rounds %d, --size %d: want positive values and a --size of at least %d",
			o.nodes, o.shards, o.keys, o.clients, o.rounds, o.size, minValueBytes)
	}
	settings := map[string]string{
		"nodes": fmt.Sprint(o.nodes), "shards": fmt.Sprint(o.shards), "keys": fmt.Sprint(o.keys), "value bytes": fmt.Sprint(o.size), "arena-size": arena.String(),
	}
	return o.nodeFlags.run(cmd, settings, func(ctx context.Context, r *benchRun) (err error) {
		c, err := o.start(ctx, r.dir, o.nodes, o.shards, fmt.Sprintf("--arena-size=%d", uint64(arena)))
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, c.Kill()) }()
		keys := makeKeys(o.keys, o.seed)
		began := time.Now()
		if err := o.fill(ctx, c, keys, r.logf); err != nil {
			return err
		}
		r.logf("loaded all keys in %.1f s", time.Since(began).Seconds())
		r.report.Columns = []string{"after", "shutdown (s)", "serving (s)", "first get (s)", "first put (s)", "CPU (s)"}
		slowest := time.Duration(0)
		for range o.rounds {
			for _, how := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
				x, err := o.restart(ctx, c, how, keys)
				if err != nil {
					return err
				}
				r.report.row(x.how, x.ended.Seconds(), x.serving.Seconds(), x.got.Seconds(), x.put.Seconds(), x.cpu.Seconds())
				r.logf("restart after %s: all nodes serving in %.2f s", x.how, x.serving.Seconds())
				slowest = max(slowest, x.serving, x.got)
			}
		}
		r.target(atMost("time to first get", slowest.Seconds(), startWithin.Seconds(), "s"))
		return nil
	})
}

func (o *restart) fill(ctx context.Context, c *devcluster.Cluster, keys []key, logf func(format string, args ...any)) error {
	cl, err := client.Dial(ctx, client.Config{Endpoints: c.Endpoints()})
	if err != nil {
		return err
	}
	defer func() { _ = cl.Close() }()
	if err := waitReady(ctx, "kvd", nil, func(ctx context.Context) error { return kvdReady(ctx, cl) }); err != nil {
		return err
	}
	var (
		next  atomic.Int64
		group sync.WaitGroup
		errs  = make([]error, o.clients)
	)
	for i := range errs {
		group.Go(func() {
			value := makeValue(o.size, o.seed)
			for errs[i] == nil {
				n := int(next.Add(1)) - 1
				if n >= len(keys) {
					return
				}
				if n > 0 && n%1_000_000 == 0 {
					logf("put %d of %d values", n, len(keys))
				}
				stamp(value, keys[n])
				err := putWithRetry(ctx, cl, keys[n].bytes, value)
				if err != nil {
					errs[i] = fmt.Errorf("putting key %s: %w", keys[n].text, err)
				}
			}
		})
	}
	group.Wait()
	return errors.Join(errs...)
}

// putWithRetry retries an idempotent put, which can time out on a busy machine.
func putWithRetry(ctx context.Context, cl *client.Client, key, value []byte) error {
	const tries = 20
	for n := 1; ; n++ {
		_, err := cl.Put(ctx, key, value)
		if err == nil || n == tries || ctx.Err() != nil {
			return err
		}
	}
}

func (o *restart) restart(ctx context.Context, c *devcluster.Cluster, how syscall.Signal, keys []key) (restartTimes, error) {
	r := restartTimes{how: map[syscall.Signal]string{syscall.SIGTERM: "SIGTERM", syscall.SIGKILL: "SIGKILL"}[how]}
	began := time.Now()
	var err error
	if how == syscall.SIGKILL {
		err = c.Kill()
	} else {
		end, cancel := context.WithTimeout(ctx, time.Minute)
		err = c.Stop(end)
		cancel()
	}
	if err != nil {
		return r, err
	}
	r.ended = time.Since(began)
	began = time.Now()
	for _, n := range c.Nodes() {
		if err := n.Start(); err != nil {
			return r, err
		}
	}
	for _, n := range c.Nodes() {
		if err := n.AwaitServing(ctx); err != nil {
			return r, err
		}
	}
	r.serving = time.Since(began)
	cl, err := client.Dial(ctx, client.Config{Endpoints: c.Endpoints()})
	if err != nil {
		return r, err
	}
	defer func() { _ = cl.Close() }()
	k := keys[len(keys)/2]
	err = waitReady(ctx, "kvd", nil, func(ctx context.Context) error {
		v, err := cl.Get(ctx, k.bytes)
		if err != nil {
			return err
		}
		return checkValue(v.Data, o.size, k)
	})
	if err != nil {
		return r, err
	}
	r.got = time.Since(began)
	if err := waitReady(ctx, "kvd", nil, func(ctx context.Context) error { return kvdReady(ctx, cl) }); err != nil {
		return r, err
	}
	r.put = time.Since(began)
	r.cpu, _ = cpuTime(clusterPIDs(c))
	return r, nil
}
