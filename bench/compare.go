package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

// subject is a system under test, with its connections and measurements.
type subject struct {
	system
	conns   []conn
	samples []sample
	cpu     []time.Duration // server CPU time per sample; nil if unavailable
}

// compare starts and preloads all systems, measures each once per round, and stops them. The order
// alternates between rounds so that drift in machine speed affects all systems equally.
func compare(ctx context.Context, systems []system, w workload, rounds int, dir string, logf func(string)) (out []*subject, err error) {
	defer func() {
		for _, s := range out {
			err = errors.Join(err, s.stop())
		}
	}()
	for _, sys := range systems {
		s := &subject{system: sys}
		out = append(out, s)
		logf("starting " + sys.name())
		if err := s.open(ctx, w, dir); err != nil {
			return out, fmt.Errorf("%s: %w", sys.name(), err)
		}
	}
	for _, s := range out {
		logf(fmt.Sprintf("%s: putting %d keys", s.name(), len(w.keys)))
		if err := preload(ctx, w, s.conns); err != nil {
			return out, fmt.Errorf("%s: %w", s.name(), err)
		}
	}
	for r := range rounds {
		for _, s := range order(out, r) {
			if err := s.measureOnce(ctx, w); err != nil {
				return out, fmt.Errorf("%s: %w", s.name(), err)
			}
			last := s.samples[len(s.samples)-1]
			logf(fmt.Sprintf("round %d of %d: %-9s %8.0f ops/s", r+1, rounds, s.name(), last.perSecond()))
		}
	}
	return out, nil
}

// order returns the measurement order for round r, reversed in odd rounds.
func order(all []*subject, r int) []*subject {
	if r%2 == 0 {
		return all
	}
	back := slices.Clone(all)
	slices.Reverse(back)
	return back
}

func (s *subject) open(ctx context.Context, w workload, dir string) error {
	if err := s.start(ctx, dir, w); err != nil {
		return err
	}
	for range w.clients {
		c, err := s.conn()
		if err != nil {
			return err
		}
		s.conns = append(s.conns, c)
	}
	return nil
}

func (s *subject) measureOnce(ctx context.Context, w workload) error {
	before, okBefore := cpuTime(s.pids())
	smp, err := measure(ctx, w, s.conns)
	if err != nil {
		return err
	}
	after, okAfter := cpuTime(s.pids())
	if smp.ops == 0 {
		return fmt.Errorf("no operation succeeded; the first error: %w", smp.firstErr)
	}
	s.samples = append(s.samples, smp)
	if okBefore && okAfter {
		s.cpu = append(s.cpu, after-before)
	}
	return nil
}

// latency returns the merged histogram of all rounds.
func (s *subject) latency() *hdrhistogram.Histogram {
	h := newHistogram()
	for _, smp := range s.samples {
		h.Merge(smp.latency)
	}
	return h
}

// ratio summarizes the per-round ratios of a system to the baseline. Both systems are measured back
// to back in each round, so slow changes in machine speed cancel out.
type ratio struct {
	Median float64 `json:"median"`
	Min    float64 `json:"min"`
	Max    float64 `json:"max"`
}

// pairedRatio summarizes f(a[i])/f(b[i]) over the rounds. It returns nil if there are none.
func pairedRatio(a, b []sample, f func(sample) float64) *ratio {
	var rs []float64
	for i := range min(len(a), len(b)) {
		if base := f(b[i]); base > 0 {
			rs = append(rs, f(a[i])/base)
		}
	}
	if len(rs) == 0 {
		return nil
	}
	return &ratio{Median: median(rs), Min: slices.Min(rs), Max: slices.Max(rs)}
}

// median returns the median of xs, or 0 if xs is empty. It does not modify xs.
func median(xs []float64) float64 {
	if len(xs) == 0 {
		return 0
	}
	s := slices.Clone(xs)
	slices.Sort(s)
	mid := len(s) / 2
	if len(s)%2 == 1 {
		return s[mid]
	}
	return (s[mid-1] + s[mid]) / 2
}

func percentileMicros(h *hdrhistogram.Histogram, p float64) float64 {
	return float64(h.ValueAtPercentile(p)) / 1e3
}
