package harness

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// ProcField returns the number in the line "name: number" of a file in /proc. See proc(5).
func ProcField(path, name string) (n uint64, err error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return 0, err
	}
	_, rest, _ := strings.Cut("\n"+string(text), "\n"+name+":")
	if _, err := fmt.Sscan(rest, &n); err != nil {
		return 0, fmt.Errorf("read %s from %s: %w", name, path, err)
	}
	return n, nil
}

// userHZ is the unit of CPU times in /proc, the same on all Linux systems.
const userHZ = 100

// CPUTime returns the total CPU time of the processes, or false if it is unavailable.
func CPUTime(pids []int) (total time.Duration, ok bool) {
	for _, pid := range pids {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		if err != nil {
			return 0, false
		}
		ticks, err := parseStat(string(text))
		if err != nil {
			return 0, false
		}
		total += time.Duration(ticks) * time.Second / userHZ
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

// parseStat returns the sum of utime and stime in /proc/PID/stat; see proc(5). The second field,
// the command name, may itself contain spaces and parentheses.
func parseStat(stat string) (ticks uint64, err error) {
	i := strings.LastIndexByte(stat, ')')
	fields := strings.Fields(stat[i+1:])
	if i < 0 || len(fields) < 13 {
		return 0, fmt.Errorf("parse /proc stat line %q: too few fields", stat)
	}
	for _, f := range fields[11:13] {
		n, err := strconv.ParseUint(f, 10, 64)
		if err != nil {
			return 0, err
		}
		ticks += n
	}
	return ticks, nil
}

// MachineTicks holds the time of all CPUs since boot.
type MachineTicks struct{ idle, total uint64 }

func ReadMachineTicks() (MachineTicks, error) {
	text, err := os.ReadFile("/proc/stat")
	if err != nil {
		return MachineTicks{}, err
	}
	var user, nice, system, idle, iowait, irq, softirq, steal uint64
	_, err = fmt.Sscanf(string(text), "cpu %d %d %d %d %d %d %d %d",
		&user, &nice, &system, &idle, &iowait, &irq, &softirq, &steal)
	if err != nil {
		return MachineTicks{}, fmt.Errorf("parse /proc/stat: %w", err)
	}
	busy := user + nice + system + irq + softirq + steal
	return MachineTicks{idle: idle + iowait, total: busy + idle + iowait}, nil
}

// IdlePercent returns the share of the time since an earlier reading in which the CPUs were idle.
func (t MachineTicks) IdlePercent(earlier MachineTicks) float64 {
	return 100 * float64(t.idle-earlier.idle) / float64(max(t.total-earlier.total, 1))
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
