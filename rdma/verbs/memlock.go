package verbs

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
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

// exceedsMemlock reports whether RLIMIT_MEMLOCK lacks the room to pin more bytes.
func exceedsMemlock(more uint64) bool {
	m := currentMemlock()
	return m.Soft >= 0 && !m.Exempt && uint64(m.Pinned)+more > uint64(m.Soft)
}

// maxHeadroom is enough locked memory for the queues and bounce blocks of a few thousand rails.
const maxHeadroom = 256 << 20

// reservedMemlock counts the bytes that sinks are about to pin, which the kernel does not report yet. Like
// the limit, it belongs to the process.
var reservedMemlock struct {
	sync.Mutex
	bytes uint64
}

// reserveMemlock reserves the room to register size bytes with a number of devices. The caller must call
// release once the registrations have ended. It returns ErrExhausted if they would leave too little of
// RLIMIT_MEMLOCK for new connections: less than half of it, and less than maxHeadroom.
func reserveMemlock(size uint64, devices int) (release func(), err error) {
	reservedMemlock.Lock()
	defer reservedMemlock.Unlock()
	m := currentMemlock()
	total := size * uint64(devices)
	headroom := uint64(min(m.Soft/2, maxHeadroom))
	if m.Soft >= 0 && exceedsMemlock(reservedMemlock.bytes+total+headroom) {
		inUse := uint64(m.Pinned) + reservedMemlock.bytes
		return nil, fmt.Errorf("%w: verbs: cannot lock %s for each of %d devices; RLIMIT_MEMLOCK is %s, of which %s are "+
			"in use and %s are kept for connections; %s", rdma.ErrExhausted, sizeText(size), devices,
			sizeText(uint64(m.Soft)), sizeText(inUse), sizeText(headroom), memlockRemedy)
	}
	reservedMemlock.bytes += total
	return func() {
		reservedMemlock.Lock()
		defer reservedMemlock.Unlock()
		reservedMemlock.bytes -= total
	}, nil
}

// currentMemlock is a variable so that tests can impose a limit.
var currentMemlock = memlock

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
	"set that on the container runtime's unit, or the chart's rdma.ipcLock)"

const (
	// minTrialBytes and maxTrialRegions decide the size of the buffer that TryPin registers.
	minTrialBytes   = 16 << 20
	maxTrialRegions = 4096
)

// TryPin implements rdma.Pinning. No device reports how many pages it can translate, so TryPin has to
// ask for them. It registers one buffer many times, which counts against the limits like as many
// buffers, but takes neither their memory nor the minutes to fault it in.
func (t *target) TryPin(size uint64, kind rdma.MemoryOptions) error {
	if size == 0 {
		return nil
	}
	trialBytes := min(size, max(minTrialBytes, size/maxTrialRegions))
	trial, err := rdma.AllocMemory("kvd-trial", trialBytes, kind)
	if err != nil {
		return fmt.Errorf("verbs: trial registration: %w", err)
	}
	defer func() { _ = trial.Free() }()
	trial.Populate(0, trial.Size())
	t.topo.RLock()
	defer t.topo.RUnlock()
	// Each device's registrations count separately against RLIMIT_MEMLOCK, so all must exist at once.
	var held trialRegions
	defer held.release()
	for n := range t.topo.nics {
		if !t.devices.current.Load().uses(n) {
			continue
		}
		if err := held.register(n, trial.Bytes(), size); err != nil {
			return registrationError(err, n, size, len(held.mrs)+1)
		}
	}
	return nil
}

// trialRegions holds the registrations of TryPin.
type trialRegions struct {
	pds []*ibv.PD
	mrs []*ibv.MR
}

// register registers b with device n until that adds up to the given size.
func (r *trialRegions) register(n *nic, b []byte, size uint64) error {
	pd, err := n.ctx.NewPD()
	if err != nil {
		return err
	}
	r.pds = append(r.pds, pd)
	for size > 0 {
		length := min(size, uint64(len(b)))
		mr, err := pd.RegMR(b[:length], ibv.AccessRemoteRead)
		if err != nil {
			return err
		}
		r.mrs = append(r.mrs, mr)
		size -= length
	}
	return nil
}

// release ignores errors, since closing the device releases whatever remains.
func (r *trialRegions) release() {
	for _, mr := range r.mrs {
		_ = mr.Close()
	}
	for _, pd := range r.pds {
		_ = pd.Close()
	}
}

// registrationError explains a failed memory registration, including the relevant limits and how to
// raise them. The need parameter is the requested size in bytes.
func registrationError(err error, n *nic, need uint64, regions int) error {
	failure := fmt.Errorf("%w: verbs: %s: failed to register %s", rdma.ErrExhausted, n.name, sizeText(need))
	if !isMemoryLimit(err) {
		return fmt.Errorf("%w: %w", failure, err)
	}
	allowed := fmt.Sprintf("the device allows %d regions (%d needed) of up to %s",
		n.attr.MaxMR, regions, sizeText(n.attr.MaxMRSize))
	m := memlock()
	isExempt := m.Exempt && n.info.Transport != ibv.TransportIWARP
	if m.Soft < 0 || isExempt {
		return fmt.Errorf("%w, although no limit on locked memory applies; some devices take little memory in "+
			"small pages, so reserve huge pages, or give kvd less memory; %s: %w", failure, allowed, err)
	}
	return fmt.Errorf("%w with %s already pinned; RLIMIT_MEMLOCK is %s and must cover the arena size times the "+
		"number of devices; %s; %s: %w",
		failure, sizeText(uint64(m.Pinned)), sizeText(uint64(m.Soft)), memlockRemedy, allowed, err)
}

// isMemoryLimit reports whether a registration has failed at a limit of the process or the device.
func isMemoryLimit(err error) bool {
	return errors.Is(err, syscall.ENOMEM) || errors.Is(err, syscall.EAGAIN) || errors.Is(err, syscall.EPERM)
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
