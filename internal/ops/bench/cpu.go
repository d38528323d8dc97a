package bench

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// CPUTime is the user and system time that the processes of all nodes spend on a workload. It lacks what
// their kernels do on no process's behalf, which includes the work of a software RDMA device.
type CPUTime struct {
	// PerValue excludes the background: the time that the nodes use anyway, for heartbeats and other jobs.
	PerValue time.Duration `json:"per_value_ns"`
	// UpperBound means that PerValue includes the background after all. The workload added less than that,
	// so the difference would be mostly noise.
	UpperBound bool `json:"upper_bound"`
}

// A cpuSample is the CPU time that all nodes have used up to some moment.
type cpuSample struct {
	at   time.Time
	used time.Duration
}

// cpuPerValue compares the CPU time of a workload with that of the pause before it.
func cpuPerValue(paused, started, ended cpuSample, values int64) *CPUTime {
	backgroundCores := float64(started.used-paused.used) / float64(started.at.Sub(paused.at))
	background := time.Duration(backgroundCores * float64(ended.at.Sub(started.at)))
	total := ended.used - started.used
	added := total - background
	if added <= background {
		return &CPUTime{PerValue: total/time.Duration(values) + 1, UpperBound: true}
	}
	return &CPUTime{PerValue: added / time.Duration(values)}
}

// A statusFunc is [admin.Client.Status], which any token may call.
type statusFunc func(context.Context) ([]admin.NodeStatus, error)

// A cpuMeter samples the nodes' CPU time. It gives up after one failure, because a node that hangs would
// delay every sample.
type cpuMeter struct {
	status statusFunc
	last   map[uint64]time.Duration // by node ID
	err    error
}

// sample returns a sample, which is valid only if m.err is nil afterwards.
func (m *cpuMeter) sample(ctx context.Context) cpuSample {
	if m.err == nil {
		m.last, m.err = m.fetch(ctx)
	}
	s := cpuSample{at: time.Now()}
	for _, used := range m.last {
		s.used += used
	}
	return s
}

// fetch returns each node's CPU time, if that can be compared with the last.
func (m *cpuMeter) fetch(ctx context.Context) (map[uint64]time.Duration, error) {
	nodes, err := m.status(ctx)
	if err != nil {
		return nil, err
	}
	used := map[uint64]time.Duration{}
	for _, n := range nodes {
		if n.Err != nil {
			return nil, n.Err
		}
		if n.Status.GetCpuTimeNs() == 0 {
			return nil, fmt.Errorf("node %d does not report it", n.NodeID)
		}
		used[n.NodeID] = time.Duration(n.Status.GetCpuTimeNs())
	}
	continues := func(before, now time.Duration) bool { return before <= now }
	if m.last != nil && !maps.EqualFunc(m.last, used, continues) {
		return nil, errors.New("a node has joined, left or restarted")
	}
	return used, nil
}
