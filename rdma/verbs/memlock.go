package verbs

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// Memlock describes how much memory this process may pin.
type Memlock struct {
	// Soft and Hard are RLIMIT_MEMLOCK in bytes, -1 for unlimited or unknown.
	Soft int64 `json:"soft_bytes"`
	Hard int64 `json:"hard_bytes"`
	// Pinned is the number of bytes currently pinned.
	Pinned int64 `json:"pinned_bytes"`
	// Exempt is true if the process has CAP_IPC_LOCK, which lifts the limit except on Soft-iWARP.
	Exempt  bool   `json:"exempt"`
	Verdict string `json:"verdict"`
}

const capIPCLock = 14

func memlock() Memlock {
	m := Memlock{Soft: -1, Hard: -1}
	var lim unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_MEMLOCK, &lim); err == nil {
		m.Soft = limitBytes(lim.Cur)
		m.Hard = limitBytes(lim.Max)
	}
	if b, err := os.ReadFile("/proc/thread-self/status"); err == nil {
		m.Pinned = statusField(string(b), "VmPin", 10) * 1024
		m.Exempt = uint64(statusField(string(b), "CapEff", 16))&(1<<capIPCLock) != 0
	}
	switch {
	case m.Soft < 0:
		m.Verdict = "no limit"
	case m.Exempt:
		m.Verdict = fmt.Sprintf("%s, lifted by CAP_IPC_LOCK (not for iWARP)", sizeText(uint64(m.Soft)))
	default:
		m.Verdict = fmt.Sprintf("%s; the limit must be at least the arena size times the number of devices; %s",
			sizeText(uint64(m.Soft)), memlockRemedy)
	}
	return m
}

func limitBytes(v uint64) int64 {
	if v > 1<<62 {
		return -1
	}
	return int64(v)
}

// statusField parses a numeric field of /proc/self/status. It returns 0 if the field is missing.
func statusField(status, name string, base int) int64 {
	for line := range strings.Lines(status) {
		rest, ok := strings.CutPrefix(line, name+":")
		if !ok {
			continue
		}
		f := strings.Fields(rest)
		if len(f) == 0 {
			return 0
		}
		v, _ := strconv.ParseUint(f[0], base, 64)
		return int64(v)
	}
	return 0
}

const memlockRemedy = "raise it with ulimit -l or systemd's LimitMEMLOCK= (in Kubernetes, " +
	"set it on the container runtime's unit; IPC_LOCK works only for containers that run as root)"

// trialBytes is the most that TryPin registers. It exceeds the usual defaults of RLIMIT_MEMLOCK, so
// the trial also shows whether CAP_IPC_LOCK has any effect, which it does not in a user namespace.
const trialBytes = 16 << 20

// TryPin implements rdma.Pinning. It compares the size with the limits and registers only a small
// buffer, because pinning a large arena takes minutes.
func (t *target) TryPin(size uint64) error {
	if size == 0 {
		return nil
	}
	trial, err := rdma.AllocMemory("kvd-trial", min(size, trialBytes), rdma.MemoryOptions{Shareable: true})
	if err != nil {
		return fmt.Errorf("verbs: trial registration: %w", err)
	}
	defer func() { _ = trial.Free() }()
	t.topo.RLock()
	defer t.topo.RUnlock()
	limit := memlock()
	pinned := uint64(limit.Pinned)
	for n := range t.topo.nics {
		if !t.devices.current.Load().uses(n) {
			continue
		}
		pinned += size // each device's registration counts separately
		if limit.Soft >= 0 && !limit.Exempt && pinned > uint64(limit.Soft) {
			return registrationError(syscall.ENOMEM, n.name, size, 1, n.attr)
		}
		if err := tryRegister(n, trial.Bytes()); err != nil {
			return registrationError(err, n.name, size, 1, n.attr)
		}
	}
	return nil
}

// tryRegister registers b with device n and releases it again.
func tryRegister(n *nic, b []byte) error {
	pd, err := n.ctx.NewPD()
	if err != nil {
		return err
	}
	mr, err := pd.RegMR(b, ibv.AccessRemoteRead)
	if err == nil {
		err = mr.Close()
	}
	return errors.Join(err, pd.Close())
}

// registrationError explains a failed memory registration, including the relevant limits and how to
// raise them. The need parameter is the requested size in bytes.
func registrationError(err error, device string, need uint64, regions int, limits ibv.DeviceAttr) error {
	if !errors.Is(err, syscall.ENOMEM) && !errors.Is(err, syscall.EAGAIN) && !errors.Is(err, syscall.EPERM) {
		return fmt.Errorf("%w: verbs: %s: failed to register %s: %w", rdma.ErrExhausted, device, sizeText(need), err)
	}
	m := memlock()
	have := "unlimited"
	if m.Soft >= 0 {
		have = sizeText(uint64(m.Soft))
	}
	return fmt.Errorf("%w: verbs: %s: failed to register %s with %s already pinned; RLIMIT_MEMLOCK is %s and "+
		"must cover the arena size times the number of devices; %s; the device allows %d regions (%d needed) of up to %s: %w",
		rdma.ErrExhausted, device, sizeText(need), sizeText(uint64(m.Pinned)), have, memlockRemedy,
		limits.MaxMR, regions, sizeText(limits.MaxMRSize), err)
}

func sizeText(n uint64) string {
	for _, u := range []struct {
		unit string
		size uint64
	}{{"TiB", 1 << 40}, {"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}} {
		if n >= u.size {
			return fmt.Sprintf("%.4g %s", float64(n)/float64(u.size), u.unit)
		}
	}
	return fmt.Sprintf("%d bytes", n)
}
