package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/jepsen/workload"
)

// process is a logical Jepsen process. It issues one operation at a time through an SDK client.
type process struct {
	r      *run
	client clientRef
	state  workload.Process
	pace   time.Duration
}

func (r *run) processes() []*process {
	var out []*process
	for i := range r.f.concurrency {
		p := &process{r: r, client: r.clients[i%len(r.clients)]}
		p.state = workload.Process{ID: i, Rng: rand.New(rand.NewPCG(r.f.seed, uint64(1000+i)))}
		if rate := r.opsPerSecond(); rate > 0 {
			p.pace = time.Duration(float64(r.f.concurrency) / rate * float64(time.Second))
		}
		out = append(out, p)
	}
	return out
}

func (p *process) loop(ctx context.Context) {
	next := time.Now()
	for ctx.Err() == nil {
		p.do(p.r.load.Next(&p.state), true)
		// A process that falls behind its target rate skips the operations it missed, to avoid
		// bursts.
		next = next.Add(time.Duration((0.5 + p.state.Rng.Float64()) * float64(p.pace)))
		wait := time.Until(next)
		if wait <= 0 {
			next = time.Now()
			continue
		}
		syncutil.Sleep(ctx, wait)
	}
}

// do runs one operation, records it, and returns what was recorded.
func (p *process) do(op *history.Op, learn bool) *history.Op {
	op.ID = p.r.ids.Add(1)
	op.Process = p.state.ID
	op.Client = p.client.name
	op.Transport = p.client.transport
	called := worker.Now()
	done, err := p.client.w.Run(p.client.index, op)
	if err != nil { // the worker died, so the outcome is unknown
		op.Call = called
		op.Return = worker.Now()
		op.Outcome = history.Fail
		op.Err = err.Error()
		if op.Kind.Writes() {
			op.Outcome = history.Unknown
		}
		done = op
	}
	p.r.succeeded.record(done)
	p.r.rec.Op(done)
	if learn {
		p.r.load.Done(&p.state, done)
	}
	if done.Outcome == history.Unknown {
		// Continue under a new process ID. A write with an unknown outcome stays pending forever,
		// and each ID may have only one pending operation.
		p.state.ID += p.r.f.concurrency
	}
	return done
}

// finalTries is the number of attempts for each final read.
const finalTries = 5

// finalReads reads every key from the healed cluster to detect lost writes. A read that never
// succeeds is an error, because it could hide a loss.
func (r *run) finalReads(procs []*process) error {
	var wg sync.WaitGroup
	var failed atomic.Pointer[history.Op]
	for i, ops := range r.load.Final(len(procs)) {
		wg.Go(func() {
			for _, op := range ops {
				for try := 1; ; try++ {
					again := *op // the history takes ownership of op
					done := procs[i].do(op, false)
					if done.Outcome != history.Fail {
						break
					}
					// Once any read has exhausted its attempts, the run is invalid, so stop
					// retrying the others.
					if try == finalTries || failed.Load() != nil {
						failed.CompareAndSwap(nil, done)
						break
					}
					op = &again
				}
			}
		})
	}
	wg.Wait()
	if op := failed.Load(); op != nil {
		return fmt.Errorf("cannot rule out data loss: final %s of %s by %s failed after %d attempts: %s",
			op.Kind, op.Key, op.Client, finalTries, op.Err)
	}
	return nil
}
