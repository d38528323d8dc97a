package verbs

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"unsafe"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// lkey is the key with which a local device accesses registered memory. It may be unset.
type lkey struct {
	key   uint32
	valid bool
}

// sink implements rdma.Sink: memory registered on every device that has a usable port.
//
// A sink only saves a copy, so it leaves some of RLIMIT_MEMLOCK to connections.
type sink struct {
	in         *initiator
	unmap      func() error
	bytes      []byte
	start, end uintptr

	// keys is indexed by nic.index. It is copy-on-write so that Post needs no lock.
	keys atomic.Pointer[[]lkey]
	mu   struct {
		sync.Mutex
		freed bool
		mrs   map[*nic]*ibv.MR
	}
}

func (s *sink) lkey(device uint32) (uint32, bool) {
	keys := *s.keys.Load()
	if int(device) >= len(keys) {
		return 0, false
	}
	return keys[device].key, keys[device].valid
}

// AllocSink implements rdma.Allocator. It returns ErrClosed if the initiator is closed.
// It leaves the host's reserved huge pages to the nodes.
func (in *initiator) AllocSink(size int) (rdma.Sink, error) {
	if size <= 0 {
		return nil, fmt.Errorf("verbs: buffer size must be positive, got %d", size)
	}
	mem, err := rdma.AllocMemory("kvd-sink", uint64(size), rdma.MemoryOptions{})
	if err != nil {
		return nil, fmt.Errorf("%w: verbs: allocate READ buffer: %w", rdma.ErrExhausted, err)
	}
	mem.Populate(0, mem.Size())
	return in.newSink(mem.Bytes(), mem.Free)
}

// RegisterSink implements rdma.Allocator.
func (in *initiator) RegisterSink(mem []byte) (rdma.Sink, error) {
	return in.newSink(mem, func() error { return nil })
}

// newSink registers b, and fails only if all usable devices reject it. The unmap function is called
// then, or later when the buffer is freed.
func (in *initiator) newSink(b []byte, unmap func() error) (rdma.Sink, error) {
	s := &sink{in: in, unmap: unmap, bytes: b}
	s.start = uintptr(unsafe.Pointer(unsafe.SliceData(s.bytes)))
	s.end = s.start + uintptr(len(s.bytes))
	s.keys.Store(&[]lkey{})
	s.mu.mrs = make(map[*nic]*ibv.MR)
	// Remember the sink first, so that a port that becomes usable meanwhile finds it.
	if err := in.rememberSink(s); err != nil {
		return nil, errors.Join(err, unmap())
	}
	devices, err := s.register()
	if err != nil && devices == 0 {
		return nil, errors.Join(err, s.Free())
	}
	if err != nil {
		in.warnUnregistered(err)
	}
	return s, nil
}

func (in *initiator) warnUnregistered(err error) {
	in.log.Warn("verbs: failed to register buffer with a device; "+
		"READs into the buffer through that device need an extra copy", "err", err)
}

// register registers the buffer with the usable devices that lack it, and returns how many have it.
func (s *sink) register() (devices int, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	// The devices of these ports stay attached while s.mu is held, because a device leaves the
	// ports before initiator.detach locks each sink.
	ports := s.in.devices.current.Load()
	lacking := slices.DeleteFunc(ports.sinkDevices(), func(n *nic) bool { return s.mu.mrs[n] != nil })
	if s.mu.freed || len(lacking) == 0 {
		return len(s.mu.mrs), nil
	}
	release, err := reserveMemlock(uint64(len(s.bytes)), len(lacking))
	if err != nil {
		return len(s.mu.mrs), err
	}
	defer release()
	populate(s.bytes)
	mrs := make([]*ibv.MR, len(lacking))
	errs := inParallel(len(lacking), func(i int) (err error) {
		mrs[i], err = s.registerOn(lacking[i])
		return err
	})
	for i, n := range lacking {
		if errs[i] == nil {
			s.addLocked(n, mrs[i])
		}
	}
	return len(s.mu.mrs), errors.Join(errs...)
}

// inParallel calls f for each of n devices at once, and returns the results in order. Each device pins and
// unpins memory by itself, in time proportional to its size.
func inParallel(n int, f func(i int) error) []error {
	errs := make([]error, n)
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() { errs[i] = f(i) })
	}
	wg.Wait()
	return errs
}

// sinkDevices returns the usable devices that can write to sinks. iWARP always uses bounce blocks; see
// cmRail.
func (s *portSet) sinkDevices() (devices []*nic) {
	for _, p := range s.ports {
		if p.usable() && p.kind == kindExchange && !slices.Contains(devices, p.n) {
			devices = append(devices, p.n)
		}
	}
	return devices
}

func (s *sink) registerOn(n *nic) (*ibv.MR, error) {
	size := uint64(len(s.bytes))
	if n.attr.MaxMRSize > 0 && size > n.attr.MaxMRSize {
		return nil, fmt.Errorf("%w: verbs: buffer of %s is too large for %s (limit %s)",
			rdma.ErrExhausted, sizeText(size), n.name, sizeText(n.attr.MaxMRSize))
	}
	// The local device writes READ responses, so no remote access is needed.
	mr, err := registerRelaxed(s.in.device(n).pd, s.bytes, ibv.AccessLocalWrite)
	if err != nil {
		return nil, registrationError(err, n, size, 1)
	}
	return mr, nil
}

// addLocked lets READs through a device use its registration.
func (s *sink) addLocked(n *nic, mr *ibv.MR) {
	s.mu.mrs[n] = mr
	keys := slices.Clone(*s.keys.Load())
	for int(n.index) >= len(keys) {
		keys = append(keys, lkey{})
	}
	keys[n.index] = lkey{key: mr.LKey(), valid: true}
	s.keys.Store(&keys)
}

// deregisterFrom deregisters the buffer from a device, which must have no READs into it in flight.
func (s *sink) deregisterFrom(n *nic) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	mr := s.mu.mrs[n]
	if mr == nil {
		return nil
	}
	keys := slices.Clone(*s.keys.Load())
	keys[n.index] = lkey{}
	s.keys.Store(&keys)
	delete(s.mu.mrs, n)
	return mr.Close()
}

func (s *sink) deregisterLocked() error {
	s.keys.Store(&[]lkey{})
	mrs := slices.Collect(maps.Values(s.mu.mrs))
	errs := inParallel(len(mrs), func(i int) error { return mrs[i].Close() })
	clear(s.mu.mrs)
	return errors.Join(errs...)
}

// Bytes implements rdma.Sink.
func (s *sink) Bytes() []byte { return s.bytes }

// Free implements rdma.Sink.
func (s *sink) Free() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.freed {
		return nil
	}
	s.mu.freed = true
	err := s.deregisterLocked()
	s.in.forgetSink(s) // initiator.detach has to find the sink for as long as it has a registration
	return errors.Join(err, s.unmap())
}

func (in *initiator) rememberSink(s *sink) error {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.mu.closed {
		return errInitiatorClosed
	}
	sinks := append(slices.Clone(*in.sinks.Load()), s)
	sort.Slice(sinks, func(i, j int) bool { return sinks[i].start < sinks[j].start })
	in.sinks.Store(&sinks)
	return nil
}

func (in *initiator) forgetSink(s *sink) {
	in.mu.Lock()
	defer in.mu.Unlock()
	sinks := slices.DeleteFunc(slices.Clone(*in.sinks.Load()), func(o *sink) bool { return o == s })
	in.sinks.Store(&sinks)
}

// sinkOf returns the registered buffer that contains b, or nil.
func (in *initiator) sinkOf(b []byte) *sink {
	sinks := *in.sinks.Load()
	if len(sinks) == 0 {
		return nil
	}
	at := uintptr(unsafe.Pointer(unsafe.SliceData(b)))
	lo, hi := 0, len(sinks)
	for lo < hi {
		mid := (lo + hi) / 2
		if sinks[mid].end <= at {
			lo = mid + 1
		} else {
			hi = mid
		}
	}
	if lo < len(sinks) && sinks[lo].start <= at && at+uintptr(len(b)) <= sinks[lo].end {
		return sinks[lo]
	}
	return nil
}

func addressOf(b []byte) uint64 { return uint64(uintptr(unsafe.Pointer(unsafe.SliceData(b)))) }
