package bench

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A get costs the node of a fakeStore cpuPerGet, and the node uses a core for 1/idleDivisor of the time anyway.
const (
	cpuPerGet   = 50 * time.Millisecond
	idleDivisor = 100
)

// A fakeStore is a cluster of one node, whose calls all take the same time and go over gRPC.
type fakeStore struct {
	latency time.Duration
	started time.Time
	// answer returns the result of a get, given the key's first and last value.
	answer func(first, last []byte) []byte
	putErr error

	mu          sync.Mutex
	first, last map[string][]byte
	gets, bytes uint64
}

func newFakeStore() *fakeStore {
	return &fakeStore{
		latency: 250 * time.Millisecond,
		started: time.Now().Add(-time.Hour),
		answer:  func(_, last []byte) []byte { return last },
		first:   map[string][]byte{},
		last:    map[string][]byte{},
	}
}

func (s *fakeStore) GetInto(ctx context.Context, key, _ []byte, _ ...core.ReadOption) (kvd.Value, error) {
	return s.GetMany(ctx, core.Items(key), nil)[0].Value, nil
}

func (s *fakeStore) GetMany(_ context.Context, items []kvd.Item, _ []byte, _ ...core.ReadOption) []kvd.Result {
	time.Sleep(s.latency)
	s.mu.Lock()
	defer s.mu.Unlock()
	results := make([]kvd.Result, len(items))
	for i, item := range items {
		data := s.answer(s.first[string(item.Key)], s.last[string(item.Key)])
		results[i].Value.Data = data
		s.gets++
		s.bytes += uint64(len(data))
	}
	return results
}

func (s *fakeStore) Put(ctx context.Context, key, value []byte, opts ...core.WriteOption) (uint64, error) {
	return 0, s.PutMany(ctx, []kvd.Entry{{Key: key, Value: value}}, opts...)[0].Err
}

func (s *fakeStore) PutMany(_ context.Context, entries []kvd.Entry, opts ...core.WriteOption) []kvd.WriteResult {
	time.Sleep(s.latency)
	s.mu.Lock()
	defer s.mu.Unlock()
	if !assert.ObjectsAreEqual([]core.WriteOption{core.TTL(time.Minute)}, opts) {
		panic("every value must expire after a minute")
	}
	for _, e := range entries {
		if s.first[string(e.Key)] == nil {
			s.first[string(e.Key)] = e.Value
		}
		s.last[string(e.Key)] = e.Value
	}
	return slices.Repeat([]kvd.WriteResult{{Err: s.putErr}}, len(entries))
}

func (s *fakeStore) DeletePrefix(ctx context.Context, prefix []byte) (int64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if ctx.Err() == nil {
		maps.DeleteFunc(s.last, func(key string, _ []byte) bool { return strings.HasPrefix(key, string(prefix)) })
	}
	return 0, ctx.Err()
}

func (s *fakeStore) Stats() kvd.Stats {
	s.mu.Lock()
	defer s.mu.Unlock()
	return kvd.Stats{Bytes: map[string]uint64{kvd.TransportGRPC: s.bytes}}
}

func (s *fakeStore) status(context.Context) ([]admin.NodeStatus, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	used := time.Since(s.started)/idleDivisor + time.Duration(s.gets)*cpuPerGet
	return []admin.NodeStatus{nodeWithCPU(1, used)}, nil
}

func nodeWithCPU(id uint64, used time.Duration) admin.NodeStatus {
	return admin.NodeStatus{NodeID: id, Status: &kvdv1.StatusResponse{CpuTimeNs: int64(used)}}
}

// run runs the benchmark with kvctl's default times.
func (s *fakeStore) run(ctx context.Context, transports ...string) (Results, error) {
	cfg := Config{Transports: transports, Duration: time.Second, Progress: func(string) {}}
	cfg.Client.CallTimeout = 10 * time.Second
	readers := map[string]store{}
	for _, transport := range transports {
		readers[transport] = s
	}
	return newRunner(cfg, s, readers, s.status).run(ctx)
}

func TestFiguresMatchTheCluster(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		s := newFakeStore()
		start := time.Now()
		results, err := s.run(t.Context(), "shm", "verbs", "tcp", "grpc")
		require.NoError(t, err)
		require.Less(t, time.Since(start), 40*time.Second)
		require.Empty(t, s.last)
		require.Len(t, results.Measurements, 20)
		require.Len(t, results.Verifications, 4)
		for _, m := range results.Measurements {
			require.InEpsilon(t, float64(m.Callers*m.Batch)/s.latency.Seconds(), m.ValuesPerSecond, 0.01)
			require.InEpsilon(t, s.latency, m.P50, 0.01)
			require.Equal(t, m.Operation == Put, m.NodeCPU.UpperBound, "only gets cost this node anything")
			if m.Operation == Get {
				require.InEpsilon(t, cpuPerGet, m.NodeCPU.PerValue, 0.001)
				require.Equal(t, map[string]uint64{"grpc": uint64(int(m.Calls) * m.Batch * m.ValueBytes)}, m.Bytes)
			}
		}
	})
}

func TestPercentilesAndLimitOfCalls(t *testing.T) {
	var latency time.Duration
	slowerEachTime := func(context.Context, []*register) (time.Duration, error) {
		latency += time.Millisecond
		return latency, nil
	}
	w := Workload{Batch: 1, Callers: 1, maxCalls: 100}
	m, err := w.run(t.Context(), time.Hour, newRegisters("", 1, smallBytes), []callFunc{slowerEachTime})
	require.NoError(t, err)
	require.InEpsilon(t, 50*time.Millisecond, m.P50, 0.01)
	require.InEpsilon(t, 99*time.Millisecond, m.P99, 0.01)
	require.InEpsilon(t, 100/5.05, m.ValuesPerSecond, 0.01, "the latencies add up to 5.05 s")
}

func TestLostValueIsWrong(t *testing.T) {
	var r register
	require.ErrorIs(t, r.check(kvd.Result{Err: kvd.ErrNotFound}, nil), ErrWrongValue)
	require.ErrorIs(t, r.check(kvd.Result{Err: kvd.ErrCorrupt}, nil), ErrWrongValue)
	require.Equal(t, kvd.ErrUnavailable, r.check(kvd.Result{Err: kvd.ErrUnavailable}, nil))
}

func TestWrongValueFailsTheRun(t *testing.T) {
	for name, answer := range map[string]func(first, last []byte) []byte{
		"stale":          func(first, _ []byte) []byte { return first },
		"truncated":      func(_, last []byte) []byte { return last[:4] },
		"torn":           func(first, last []byte) []byte { return slices.Concat(last[:32], first[32:]) },
		"of another key": func(_, last []byte) []byte { return (&register{size: len(last)}).value(sequenceOf(last)) },
		"stale while overwritten": func(first, last []byte) []byte {
			if len(last) == chunkedBytes {
				return first
			}
			return last
		},
	} {
		testutil.Bubble(t, func(t *testing.T) {
			s := newFakeStore()
			s.answer = answer
			_, err := s.run(t.Context(), "tcp")
			require.ErrorIs(t, err, ErrWrongValue, name)
			require.Empty(t, s.last, name)
		})
	}
}

// Both values are newer than the acknowledged one, so only their order is wrong.
func TestValueThatGoesBackIsWrong(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		s := newFakeStore()
		cfg := Config{Duration: time.Second}
		cfg.Client.CallTimeout = 10 * time.Second
		r := newRunner(cfg, s, map[string]store{"tcp": s}, s.status)
		registers := newRegisters("", 1, smallBytes)
		require.NoError(t, r.create(t.Context(), registers))
		sequence := uint64(1000)
		s.answer = func(_, _ []byte) []byte {
			sequence--
			return registers[0].value(sequence)
		}
		_, err := r.verify(t.Context(), registers, "tcp", func(context.Context) error {
			time.Sleep(time.Second)
			return nil
		})
		require.ErrorIs(t, err, ErrWrongValue)
	})
}

func TestStoppedRunDeletesItsKeys(t *testing.T) {
	for want, disturb := range map[error]func(s *fakeStore, interrupt func()){
		kvd.ErrOutcomeUnknown:    func(s *fakeStore, _ func()) { s.putErr = kvd.ErrOutcomeUnknown },
		context.Canceled:         func(_ *fakeStore, interrupt func()) { time.AfterFunc(time.Second, interrupt) },
		context.DeadlineExceeded: func(s *fakeStore, _ func()) { s.latency = 9 * time.Second },
	} {
		testutil.Bubble(t, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			s := newFakeStore()
			disturb(s, cancel)
			_, err := s.run(ctx, "tcp")
			require.ErrorIs(t, err, want)
			require.NotEmpty(t, s.first)
			require.Empty(t, s.last)
		})
	}
}

func TestRunsDoNotDisturbEachOther(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		s := newFakeStore()
		var runs sync.WaitGroup
		for range 2 {
			runs.Go(func() {
				_, err := s.run(t.Context(), "tcp")
				assert.NoError(t, err)
			})
			time.Sleep(7 * time.Second) // the first run deletes its keys while the second reads
		}
		runs.Wait()
		require.Empty(t, s.last)
	})
}

func TestCPUTimeNeedsTheSameNodes(t *testing.T) {
	for name, later := range map[string][]admin.NodeStatus{
		"restarted":   {nodeWithCPU(1, time.Second)},
		"joined":      {nodeWithCPU(1, time.Hour), nodeWithCPU(2, time.Hour)},
		"unreachable": {{NodeID: 1, Err: kvd.ErrUnavailable}},
	} {
		nodes := []admin.NodeStatus{nodeWithCPU(1, time.Minute)}
		m := cpuMeter{status: func(context.Context) ([]admin.NodeStatus, error) { return nodes, nil }}
		m.sample(t.Context())
		require.NoError(t, m.err)
		nodes = later
		m.sample(t.Context())
		require.Error(t, m.err, name)
	}
}
