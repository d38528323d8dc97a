// Package bench measures the puts and gets of a running cluster, for "kvctl bench".
//
// A run times each workload (workload.go), together with the CPU time that the nodes spend on it
// (cpu.go). It then reads values while they are being overwritten (verify.go). Every value that it
// reads is compared with what it has written.
//
// The cluster may be in use, so a run keeps to these rules. ([RunFailover] does not, and is only for the
// temporary cluster of "kvctl bench --hosts".)
//
//   - Its keys have a random prefix, which it shares with no job and no other run.
//   - Every value has a TTL, so a run that is killed leaves nothing. The cluster itself discards the
//     chunks of an unfinished put. A run stops before its first value can expire.
//   - It writes nothing that would reach a bucket, evict a key or exhaust a quota.
//   - It overwrites a fixed set of keys, and limits its large puts, whose old chunks stay for a while.
//     The space that it takes thus depends neither on the cluster's speed nor on the number of cores.
//
// A run uses the caller's namespace, because a temporary one would need an operator, and would outlive
// a run that is killed. Reconsider this if users whose tokens have only URLs cannot get a namespace.
// It takes the CPU time of whole nodes, because timing the handlers of requests would miss gRPC, TLS
// and system calls, and would show zero for one-sided reads by definition.
package bench

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const (
	// KeyPrefix starts the keys of all runs.
	KeyPrefix = ".kvctl-bench/"
	// quotaBytes is the part of a storage quota that must be free. It is over twice the size of the values.
	quotaBytes = 16 << 20
)

// ErrUnsuitable means that a run wrote nothing, because of the settings of its namespace.
var ErrUnsuitable = errors.New("the namespace cannot take test values")

// Config configures a run. All fields are required.
type Config struct {
	// Client selects the cluster and the namespace. Its CallTimeout must be set.
	Client core.Config
	// Transports lists the transports over which gets are measured.
	Transports []string
	// Duration is the length of one measurement.
	Duration time.Duration
	// Progress is told of each step as it begins.
	Progress func(step string)
}

// ttl returns the TTL of the values, which is also the time limit of the run. With four transports, the
// steps add up to 33 Durations. The rest is for the calls that are in progress when a step should end.
func (c Config) ttl() time.Duration { return 40*c.Duration + 2*c.Client.CallTimeout }

// Results holds what a run has measured. It contains no keys or values.
type Results struct {
	Measurements  []Measurement  `json:"measurements"`
	Verifications []Verification `json:"verifications"`
	// CPUError says why some measurements lack the nodes' CPU time.
	CPUError string `json:"cpu_error,omitempty"`
}

// Run measures a cluster, and deletes the keys that it has written. It stops at the first call that fails
// or returns a wrong value, and then returns the results so far along with the error.
func Run(ctx context.Context, cfg Config) (Results, error) {
	cluster, err := admin.Dial(cfg.Client.Config)
	if err != nil {
		return Results{}, err
	}
	defer func() { _ = cluster.Close() }()
	writer, err := core.Dial(ctx, cfg.Client)
	if err != nil {
		return Results{}, err
	}
	defer func() { _ = writer.Close() }()
	if err := checkNamespace(writer); err != nil {
		return Results{}, err
	}
	if err := checkQuota(ctx, cluster, cfg.Client.Namespace); err != nil {
		return Results{}, err
	}

	readers := map[string]store{}
	for _, transport := range cfg.Transports {
		clientConfig := cfg.Client
		clientConfig.Transport = transport
		reader, err := core.Dial(ctx, clientConfig)
		if err != nil {
			return Results{}, fmt.Errorf("connect over %s: %w", transport, err)
		}
		defer func() { _ = reader.Close() }()
		reader.ConnectAll(ctx)
		readers[transport] = reader
	}
	return newRunner(cfg, writer, readers, cluster.Status).run(ctx)
}

func checkNamespace(c *core.Client) error {
	switch {
	case c.Origin() != "":
		return fmt.Errorf("%w: they would be uploaded to its origin", ErrUnsuitable)
	case c.Evicts():
		return fmt.Errorf("%w: they could evict its keys", ErrUnsuitable)
	case c.Immutable():
		return fmt.Errorf("%w: it is immutable, so they could not be deleted", ErrUnsuitable)
	}
	return nil
}

// checkQuota refuses a namespace that is so full that the run could make the writes of a job fail.
func checkQuota(ctx context.Context, cluster *admin.Client, name string) error {
	namespace, err := cluster.Namespace(ctx, name)
	if err != nil || namespace.StorageQuota == 0 {
		return err
	}
	usage, missing, err := cluster.Usage(ctx)
	if err != nil {
		return err
	}
	if len(missing) > 0 {
		return fmt.Errorf("check the storage quota: %w: the node at %s did not respond", kvd.ErrUnavailable, missing[0])
	}
	if usage[namespace.ID].StoredBytes+quotaBytes > namespace.StorageQuota {
		return fmt.Errorf("%w: less than %s of its storage quota is free", ErrUnsuitable, humanize.IBytes(quotaBytes))
	}
	return nil
}

// A store is the part of a [core.Client] that a run uses.
type store interface {
	GetInto(ctx context.Context, key, dst []byte, opts ...core.ReadOption) (kvd.Value, error)
	GetMany(ctx context.Context, items []kvd.Item, dst []byte, opts ...core.ReadOption) []kvd.Result
	Put(ctx context.Context, key, value []byte, opts ...core.WriteOption) (uint64, error)
	PutMany(ctx context.Context, entries []kvd.Entry, opts ...core.WriteOption) []kvd.WriteResult
	DeletePrefix(ctx context.Context, prefix []byte) (int64, error)
	Stats() kvd.Stats
}

// A runner holds the state of one run.
type runner struct {
	cfg     Config
	prefix  string
	writer  writer
	readers map[string]store // by transport
	cpu     cpuMeter
	results Results
}

func newRunner(cfg Config, writeTo store, readers map[string]store, status statusFunc) *runner {
	return &runner{
		cfg:     cfg,
		prefix:  KeyPrefix + rand.Text() + "/",
		writer:  writer{store: writeTo, ttl: cfg.ttl(), timeout: cfg.Client.CallTimeout},
		readers: readers,
		cpu:     cpuMeter{status: status},
	}
}

func (r *runner) run(ctx context.Context) (Results, error) {
	// The time limit is not a deadline of the context, which would replace the timeout of each call.
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	tooSlow := fmt.Errorf("the benchmark did not finish within %v: %w", r.cfg.ttl(), context.DeadlineExceeded)
	limit := time.AfterFunc(r.cfg.ttl(), func() { cancel(tooSlow) })
	defer limit.Stop()

	err := r.runSteps(ctx)
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx) // the call was canceled, or its value has expired
	}
	if r.cpu.err != nil {
		r.results.CPUError = r.cpu.err.Error()
	}
	return r.results, errors.Join(err, r.deleteKeys(context.WithoutCancel(ctx)))
}

func (r *runner) runSteps(ctx context.Context) error {
	if err := r.measureAll(ctx, smallWorkloads, newRegisters(r.prefix, smallKeys, smallBytes)); err != nil {
		return err
	}
	if err := r.measureAll(ctx, largeWorkloads, newRegisters(r.prefix, 1, largeBytes)); err != nil {
		return err
	}
	return r.verifyAll(ctx)
}

func (r *runner) deleteKeys(ctx context.Context) error {
	if _, err := r.writer.store.DeletePrefix(ctx, []byte(r.prefix)); err != nil {
		return fmt.Errorf("%w; the keys expire within %v", err, r.cfg.ttl())
	}
	return nil
}
