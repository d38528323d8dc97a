package sim

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/simnic"
)

const (
	// These timeouts are not whole milliseconds, so they never expire at the same instant as
	// another timer. The runtime fires simultaneous timers in random order.
	callTimeout    = 80*time.Millisecond + 137*time.Microsecond // per operation
	writeTimeout   = 3 * callTimeout                            // for writes that take several requests
	connectTimeout = 15*time.Millisecond + 311*time.Microsecond
)

// actor is a simulated client process. It runs one operation at a time.
type actor struct {
	s      *sim
	id     int // process ID on the simulated network
	fabric *simnic.Fabric
	clock  *clock.Manual
	c      *core.Client // valid once dialed is true
	work   chan *history.Op
	reopen chan struct{} // makes the actor replace its client
	quit   context.CancelFunc
	opCtx  context.Context // context of the current operation

	dialed  atomic.Bool
	done    atomic.Pointer[history.Op] // completed operation that the simulator has yet to record
	busy    *history.Op                // operation in flight; owned by the simulator goroutine
	nic     nic                        // state of the simulated NIC last written to the trace
	ttl     time.Duration              // TTL of the put in flight, or 0
	expiry  *expiry                    // expiry of the put in flight, or nil
	tears   bool                       // whether a READ may observe a partially completed memory write
	noCache bool                       // whether the location cache is disabled
	exited  chan struct{}
	// versions holds the last version that this client observed for each key.
	versions map[string]uint64
}

func (a *actor) host() string      { return fmt.Sprintf("c%d", a.id) }
func (a *actor) transport() string { return fmt.Sprintf("simnic%d", a.id) }

// run connects to the cluster and executes operations until ctx is canceled.
func (a *actor) run(ctx context.Context) {
	defer close(a.exited)
	cfg := core.Config{Config: kvd.Config{
		// Without a cluster ID, Dial would query all endpoints concurrently, which is not
		// deterministic.
		ClusterID: a.s.spec.GetClusterId(),
		Transport: kvd.TransportAuto,
		HostID:    a.host(), ClientName: a.host(),
		DialTimeout: 100 * time.Millisecond, ConnectTimeout: connectTimeout, CallTimeout: callTimeout,
		Logger: slog.New(slog.DiscardHandler),
		Connect: func(addr string) (grpc.ClientConnInterface, error) {
			return clientWire{wire{s: a.s, from: a.id, to: nodeOf(addr)}, a}, nil
		},
	}, Providers: []rdma.Provider{provider{a.fabric.Host(a.host()), a.transport()}}}
	cfg.Params = core.Params{
		RetryMin:     500 * time.Microsecond,
		RetryMax:     10 * time.Millisecond,
		StallTimeout: 30 * time.Millisecond,
		HedgeMin:     200 * time.Microsecond,
		Jitter:       a.jitter,
		Clock:        a.clock,
	}
	if a.s.run.Writable {
		cfg.Namespace = writableName
		// This also limits each request of a large write, which may have to outlast several split votes.
		cfg.CallTimeout = patientTimeout
		if i := a.id - clientIDBase; i <= localWriters {
			cfg.HostID = a.s.nodes[len(a.s.nodes)-i].host() // of a cache node, if there are any
		}
	}
	if a.noCache {
		cfg.MaxLocations = -1
	}
	for _, n := range a.s.nodes {
		cfg.Endpoints = append(cfg.Endpoints, address(n.id))
	}
	for ctx.Err() == nil {
		c, err := core.Dial(ctx, cfg)
		if err != nil {
			syncutil.Sleep(ctx, 5*time.Millisecond)
			continue
		}
		a.c = c
		a.dialed.Store(true)
		a.serve(ctx)
		if err := c.Close(); err != nil {
			panic(fmt.Sprintf("sim: close client: %v", err)) // bug: Close must succeed
		}
	}
}

// serve executes operations until ctx is canceled or the client is to be replaced.
func (a *actor) serve(ctx context.Context) {
	for {
		select {
		case op := <-a.work:
			a.do(ctx, op)
			a.done.Store(op)
		case <-a.reopen:
			return
		case <-ctx.Done():
			return
		}
	}
}

// jitter returns a number in [0, 1) derived from the seed, the client, the time and id. Unlike a
// random stream, it does not depend on the order of calls.
func (a *actor) jitter(id uint64) float64 {
	x := a.s.seed ^ uint64(a.id)<<32 ^ uint64(time.Now().UnixNano()) ^ id*0xd6e8feb86659fd93
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return float64((x^x>>31)>>11) / (1 << 53)
}

// do executes op and records its outcome.
func (a *actor) do(ctx context.Context, op *history.Op) {
	if op.Kind.Coordinates() {
		a.coordinate(ctx, op)
		return
	}
	timeout := callTimeout
	if op.Kind.WritesMany() || (a.s.run.Writable && op.Kind.Stores()) {
		timeout = writeTimeout
		if op.Size == shardSize {
			timeout = patientTimeout
		}
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	a.opCtx = ctx
	if op.Kind.WritesMany() {
		worker.RunBatch(ctx, a.c, op, payload)
		return
	}
	if op.Composed() {
		worker.RunComposed(ctx, a.c, op)
		return
	}
	key := []byte(op.Key)
	var v kvd.Value
	var err error
	switch op.Kind {
	case history.Get:
		level := kvd.DefaultConsistency
		if op.Consistency == "stale" {
			level = kvd.Stale
		}
		v, err = a.c.Get(ctx, key, core.WithConsistency(level))
	case history.Put:
		op.Version, err = a.c.Put(ctx, key, payload(op.Value, op.Size), core.TTL(a.ttl))
	case history.Add:
		op.Version, err = a.c.Put(ctx, key, payload(op.Value, op.Size), core.IfAbsent())
	case history.Swap:
		op.Version, err = a.c.Put(ctx, key, payload(op.Value, op.Size), core.IfVersion(op.Expect))
	case history.Del:
		op.Version, err = a.c.Delete(ctx, key)
	case history.Flush:
		err = a.c.Flush(ctx, nil, nil)
	case history.Drop:
		op.Version, err = a.c.Delete(ctx, key, core.IfVersion(op.Expect))
	}
	op.Shard = a.c.ShardOf(key)
	var conflict *kvd.ConflictError
	switch {
	case err == nil && op.Kind == history.Get:
		op.Outcome, op.Version = history.OK, v.Version
		op.Got, op.Corruption = decode(v.Data)
	case errors.Is(err, kvd.ErrCorrupt) && op.Kind == history.Get:
		op.Outcome = history.OK
		op.Corruption = err.Error() // makes the checker report a violation
	case err == nil:
		op.Outcome = history.OK
	case op.Kind == history.Flush:
		op.Outcome = history.Fail
	case errors.Is(err, kvd.ErrNotFound):
		op.Outcome = history.Absent
	case errors.As(err, &conflict):
		op.Outcome, op.Version = history.Conflict, conflict.Current
	case errors.Is(err, kvd.ErrOutcomeUnknown):
		op.Outcome = history.Unknown
	case op.Kind == history.Get, errors.Is(err, kvd.ErrUnavailable), errors.Is(err, kvd.ErrExhausted):
		op.Outcome = history.Fail
	default:
		op.Outcome = history.Unknown
	}
	if err != nil {
		op.Err = err.Error()
	}
}

// payload returns a buffer of the given size. Every 8-byte word is derived from the value argument,
// so that torn reads are detected.
func payload(value uint64, size int) []byte {
	b := make([]byte, 0, size+8)
	for i := uint64(0); len(b) < size; i++ {
		b = binary.LittleEndian.AppendUint64(b, value*0x9e3779b97f4a7c15+i)
	}
	return b
}

// decode returns the value encoded by payload, or a description of the corruption.
func decode(b []byte) (value uint64, bad string) {
	const inverse = 0xf1de83e19937733d // inverse of payload's multiplier, modulo 2^64
	if len(b) < 8 || len(b)%8 != 0 {
		return 0, fmt.Sprintf("length %d is not a positive multiple of 8", len(b))
	}
	first := binary.LittleEndian.Uint64(b)
	for i := uint64(0); i*8 < uint64(len(b)); i++ {
		if binary.LittleEndian.Uint64(b[i*8:]) != first+i {
			return 0, fmt.Sprintf("word %d of %d does not belong to value %d", i, len(b)/8, first*inverse)
		}
	}
	return first * inverse, ""
}
