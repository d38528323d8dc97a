package harness

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/procfs"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// userHZ is the unit of CPU times in /proc, the same on all Linux systems.
const userHZ = 100

// CPUTime returns the total CPU time of the processes, or false if it is unavailable.
func CPUTime(pids []int) (total time.Duration, ok bool) {
	for _, pid := range pids {
		proc, err := procfs.NewProc(pid)
		if err != nil {
			return 0, false
		}
		stat, err := proc.Stat()
		if err != nil {
			return 0, false
		}
		total += time.Duration(stat.UTime+stat.STime) * time.Second / userHZ
	}
	return total, len(pids) > 0
}

// CPUPerGiB calls f, which moves the given number of bytes, and returns the CPU seconds that the processes
// have used for each GiB.
func CPUPerGiB(pids []int, size int64, f func() error) (float64, error) {
	before, _ := CPUTime(pids)
	if err := f(); err != nil {
		return 0, err
	}
	after, running := CPUTime(pids)
	if !running {
		return 0, errors.New("measure CPU time: a process has exited; rerun with --keep to preserve its log")
	}
	return (after - before).Seconds() * GiB / float64(size), nil
}

// MachineTime holds the seconds of all CPUs since boot.
type MachineTime struct{ idle, total float64 }

func ReadMachineTime() (MachineTime, error) {
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return MachineTime{}, err
	}
	stat, err := proc.Stat()
	cpu := stat.CPUTotal
	busy := cpu.User + cpu.Nice + cpu.System + cpu.IRQ + cpu.SoftIRQ + cpu.Steal
	idle := cpu.Idle + cpu.Iowait
	return MachineTime{idle: idle, total: busy + idle}, err
}

// IdlePercent returns the share of the time since an earlier reading in which the CPUs were idle.
func (t MachineTime) IdlePercent(earlier MachineTime) float64 {
	return 100 * (t.idle - earlier.idle) / max(t.total-earlier.total, 1.0/userHZ)
}

// Settle waits until servers are nearly idle, or gives up. Background work, such as prefaulting memory or
// compacting, would slow down whatever is measured next.
func Settle(ctx context.Context, pids []int) {
	const (
		interval = 200 * time.Millisecond
		idleCPU  = interval / 4 // of all servers together
		patience = 15 * time.Second
	)
	for range patience / interval {
		before, _ := CPUTime(pids)
		syncutil.Sleep(ctx, interval)
		if after, _ := CPUTime(pids); after-before <= idleCPU {
			return
		}
	}
}

// ReadMetrics scrapes url and returns the values by series.
func ReadMetrics(ctx context.Context, url string) (map[string]float64, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	req.Close = true // so that the connection is not counted as one of the node's
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", url, resp.Status)
	}
	return parseMetrics(resp.Body)
}

// parseMetrics parses the subset of the Prometheus text format that kvd emits.
func parseMetrics(r io.Reader) (map[string]float64, error) {
	out := map[string]float64{}
	for sc := bufio.NewScanner(r); ; {
		if !sc.Scan() {
			return out, sc.Err()
		}
		line := sc.Text()
		i := strings.LastIndexByte(line, ' ')
		if i < 0 || strings.HasPrefix(line, "#") {
			continue
		}
		v, err := strconv.ParseFloat(line[i+1:], 64)
		if err != nil {
			return nil, fmt.Errorf("parse metrics line %q: %w", line, err)
		}
		out[line[:i]] = v
	}
}
