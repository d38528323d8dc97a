package bench

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// The operations of a Workload.
const (
	Put = "put"
	Get = "get"
)

// A Workload is a kind of call, which each of its callers repeats as soon as the last has returned.
type Workload struct {
	Operation  string `json:"operation"`
	ValueBytes int    `json:"value_bytes"`
	Batch      int    `json:"batch"` // the number of values in a call
	Callers    int    `json:"callers"`

	maxCalls int // of each caller; zero means no limit
}

const (
	smallBytes = 1 << 10
	// smallKeys is a multiple of Batch times Callers for every workload.
	smallKeys = 256
	// largeBytes makes a value of several chunks, which a slow link still carries in a few seconds.
	largeBytes = 4 << 20
)

var (
	smallWorkloads = []Workload{
		{Operation: Put, ValueBytes: smallBytes, Batch: 1, Callers: 1},
		{Operation: Put, ValueBytes: smallBytes, Batch: 1, Callers: 16},
		{Operation: Put, ValueBytes: smallBytes, Batch: 64, Callers: 4},
		{Operation: Get, ValueBytes: smallBytes, Batch: 1, Callers: 1},
		{Operation: Get, ValueBytes: smallBytes, Batch: 1, Callers: 16},
		{Operation: Get, ValueBytes: smallBytes, Batch: 64, Callers: 4},
	}
	largeWorkloads = []Workload{
		{Operation: Put, ValueBytes: largeBytes, Batch: 1, Callers: 1, maxCalls: 8},
		{Operation: Get, ValueBytes: largeBytes, Batch: 1, Callers: 1},
	}
)

// Call describes one call, such as "get 64 x 1 KiB".
func (w Workload) Call() string {
	size := strings.Replace(humanize.IBytes(uint64(w.ValueBytes)), ".0", "", 1)
	if w.Batch == 1 {
		return w.Operation + " " + size
	}
	return fmt.Sprintf("%s %d x %s", w.Operation, w.Batch, size)
}

// Describe is like Call, and adds the number of callers.
func (w Workload) Describe() string {
	return w.Call() + " with " + english.Plural(w.Callers, "caller", "")
}

// MinCallsForP99 is the number of calls below which Measurement.P99 is their maximum.
const MinCallsForP99 = 100

// A Measurement is the speed of a workload.
type Measurement struct {
	Workload
	Traffic // empty for puts

	Calls int64 `json:"calls"`
	// ValuesPerSecond excludes the time that a single caller takes to generate or check values. With several
	// callers that time overlaps the calls of others, and so it counts.
	ValuesPerSecond float64 `json:"values_per_second"`
	// P50 and P99 are percentiles of the latency of a call.
	P50 time.Duration `json:"p50_ns"`
	P99 time.Duration `json:"p99_ns"`
	// NodeCPU is nil if it is unknown; see Results.CPUError.
	NodeCPU *CPUTime `json:"node_cpu"`
}

// Traffic says how some gets were served. A client falls back to gRPC if its transport cannot serve one.
type Traffic struct {
	Requested string `json:"requested_transport,omitempty"`
	// Bytes counts the bytes of the values by the transport that has carried them.
	Bytes map[string]uint64 `json:"bytes_by_transport,omitempty"`
}

// measureAll writes the registers, and measures the workloads on them.
func (r *runner) measureAll(ctx context.Context, workloads []Workload, registers []*register) error {
	if err := r.create(ctx, registers); err != nil {
		return err
	}
	for _, w := range workloads {
		r.cfg.Progress(w.Describe())
		if w.Operation == Put {
			if err := r.measurePuts(ctx, w, registers); err != nil {
				return fmt.Errorf("%s: %w", w.Describe(), err)
			}
			continue
		}
		for _, transport := range r.cfg.Transports {
			if err := r.measureGets(ctx, w, registers, transport); err != nil {
				return fmt.Errorf("%s over %s: %w", w.Describe(), transport, err)
			}
		}
	}
	return nil
}

// create gives the registers their first values.
func (r *runner) create(ctx context.Context, registers []*register) error {
	if _, err := r.writer.put(ctx, registers); err != nil {
		return fmt.Errorf("put test values: %w", err)
	}
	return nil
}

func (r *runner) measurePuts(ctx context.Context, w Workload, registers []*register) error {
	m, err := r.measure(ctx, w, registers, slices.Repeat([]callFunc{r.writer.put}, w.Callers))
	if err != nil {
		return err
	}
	r.results.Measurements = append(r.results.Measurements, m)
	return nil
}

func (r *runner) measureGets(ctx context.Context, w Workload, registers []*register, transport string) error {
	s := r.readers[transport]
	// The warm-up checks every value however slow the workload is, and tells the client their locations.
	if _, err := newReader(s, len(registers), w.ValueBytes).get(ctx, registers); err != nil {
		return err
	}
	callers := make([]callFunc, w.Callers)
	for i := range callers {
		callers[i] = newReader(s, w.Batch, w.ValueBytes).get
	}
	before := s.Stats()
	m, err := r.measure(ctx, w, registers, callers)
	if err != nil {
		return err
	}
	m.Traffic = Traffic{Requested: transport, Bytes: s.Stats().Sub(before).Bytes}
	r.results.Measurements = append(r.results.Measurements, m)
	return nil
}

// measure runs a workload, after a pause that shows how much CPU time the nodes use without it.
func (r *runner) measure(
	ctx context.Context, w Workload, registers []*register, callers []callFunc,
) (Measurement, error) {
	paused := r.cpu.sample(ctx)
	if !syncutil.Sleep(ctx, r.cfg.Duration/4) {
		return Measurement{}, ctx.Err()
	}
	started := r.cpu.sample(ctx)
	m, err := w.run(ctx, r.cfg.Duration, registers, callers)
	if err != nil {
		return Measurement{}, err
	}
	ended := r.cpu.sample(ctx)
	if r.cpu.err == nil {
		m.NodeCPU = cpuPerValue(paused, started, ended, m.Calls*int64(w.Batch))
	}
	return m, nil
}

// run divides the registers among the callers, and has each cycle through its share for about d.
func (w Workload) run(
	ctx context.Context, d time.Duration, registers []*register, callers []callFunc,
) (Measurement, error) {
	shares := slices.Collect(slices.Chunk(registers, len(registers)/len(callers)))
	latencies := make([]*hdrhistogram.Histogram, len(callers))
	group, ctx := errgroup.WithContext(ctx)
	start := time.Now()
	for i, call := range callers {
		latencies[i] = newHistogram()
		batches := slices.Collect(slices.Chunk(shares[i], w.Batch))
		group.Go(func() error {
			return repeat(ctx, start.Add(d), w.maxCalls, func(n int) error {
				latency, err := call(ctx, batches[n%len(batches)])
				if err != nil {
					return err
				}
				return latencies[i].RecordValue(int64(latency))
			})
		})
	}
	if err := group.Wait(); err != nil {
		return Measurement{}, err
	}
	elapsed := time.Since(start)

	all := newHistogram()
	for _, h := range latencies {
		all.Merge(h)
	}
	if len(callers) == 1 {
		elapsed = time.Duration(all.Mean() * float64(all.TotalCount()))
	}
	p99 := all.ValueAtPercentile(99)
	if all.TotalCount() < MinCallsForP99 {
		p99 = all.Max()
	}
	return Measurement{
		Workload:        w,
		Calls:           all.TotalCount(),
		ValuesPerSecond: float64(all.TotalCount()) * float64(w.Batch) / elapsed.Seconds(),
		P50:             time.Duration(all.ValueAtPercentile(50)),
		P99:             time.Duration(p99),
	}, nil
}

func newHistogram() *hdrhistogram.Histogram {
	const significantDigits = 2
	return hdrhistogram.New(1, int64(time.Hour), significantDigits)
}

// repeat calls f with 0, 1 and so on, until a call fails or returns after the end. It makes at most limit
// calls, unless that is zero.
func repeat(ctx context.Context, end time.Time, limit int, f func(n int) error) error {
	for n := 0; ctx.Err() == nil; n++ {
		if err := f(n); err != nil {
			return err
		}
		if n+1 == limit || time.Until(end) <= 0 {
			return nil
		}
	}
	return ctx.Err()
}
