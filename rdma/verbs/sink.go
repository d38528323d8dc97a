package verbs

import (
	"errors"
	"fmt"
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

// sink implements rdma.Sink: memory registered on every device of the initiator.
type sink struct {
	in         *initiator
	unmap      func() error
	bytes      []byte
	start, end uintptr

	// keys is indexed by nic.instance. It is copy-on-write so that Post needs no lock.
	keys atomic.Pointer[[]lkey]
	mu   struct {
		sync.Mutex
		freed bool
		mrs   map[*nic]*ibv.MR
	}
}

func (s *sink) lkey(instance uint32) (uint32, bool) {
	keys := *s.keys.Load()
	if int(instance) >= len(keys) {
		return 0, false
	}
	return keys[instance].key, keys[instance].valid
}

// newSink allocates memory and registers it with every device. It fails only if all devices reject
// it. The caller must hold in.topo.
func (in *initiator) newSink(name string, size int, huge bool) (*sink, error) {
	if size <= 0 {
		return nil, fmt.Errorf("verbs: buffer size must be positive, got %d", size)
	}
	mem, err := rdma.AllocMemory(name, uint64(size), rdma.MemoryOptions{HugePages: huge})
	if err != nil {
		return nil, fmt.Errorf("%w: verbs: allocate READ buffer: %w", rdma.ErrExhausted, err)
	}
	if err := mem.HugeErr(); err != nil {
		in.noHuge.Do(func() {
			in.log.Info("verbs: huge pages unavailable; using regular pages for registered buffers", "err", err)
		})
	}
	return in.registerSink(mem.Bytes(), mem.Free)
}

// registerSink registers b with every device. The unmap function is called if registration fails,
// or later when the buffer is freed. The caller must hold in.topo.
func (in *initiator) registerSink(b []byte, unmap func() error) (*sink, error) {
	s := &sink{in: in, unmap: unmap, bytes: b}
	s.start = uintptr(unsafe.Pointer(unsafe.SliceData(s.bytes)))
	s.end = s.start + uintptr(len(s.bytes))
	s.keys.Store(&[]lkey{})
	s.mu.mrs = make(map[*nic]*ibv.MR)
	populate(s.bytes)
	var errs []error
	for n, in := range in.topo.nics {
		if err := s.register(n, in.pd); err != nil {
			errs = append(errs, err)
		}
	}
	if len(s.mu.mrs) == 0 && len(errs) > 0 {
		return nil, errors.Join(append(errs, unmap())...)
	}
	for _, err := range errs {
		in.log.Warn("verbs: failed to register buffer with a device; "+
			"READs into the buffer through that device need an extra copy", "err", err)
	}
	return s, nil
}

func (s *sink) register(n *nic, pd *ibv.PD) error {
	if n.connector.kind() == kindCM {
		return nil // iWARP always uses bounce blocks; see cmRail
	}
	size := uint64(len(s.bytes))
	if n.attr.MaxMRSize > 0 && size > n.attr.MaxMRSize {
		return fmt.Errorf("%w: verbs: buffer of %s is too large for %s (limit %s)",
			rdma.ErrExhausted, sizeText(size), n.name, sizeText(n.attr.MaxMRSize))
	}
	// The local device writes READ responses, so no remote access is needed.
	mr, err := registerRelaxed(pd, s.bytes, ibv.AccessLocalWrite)
	if err != nil {
		return registrationError(err, n.name, size, 1, n.attr)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.mrs[n] = mr
	s.setKeyLocked(n.instance, lkey{key: mr.LKey(), valid: true})
	return nil
}

func (s *sink) setKeyLocked(instance uint32, k lkey) {
	keys := slices.Clone(*s.keys.Load())
	for int(instance) >= len(keys) {
		keys = append(keys, lkey{})
	}
	keys[instance] = k
	s.keys.Store(&keys)
}

// removeDevice deregisters the buffer from device n, which must have no READs in flight.
func (s *sink) removeDevice(n *nic) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	mr := s.mu.mrs[n]
	if mr == nil {
		return nil
	}
	delete(s.mu.mrs, n)
	s.setKeyLocked(n.instance, lkey{})
	return mr.Close()
}

// Bytes implements rdma.Sink.
func (s *sink) Bytes() []byte { return s.bytes }

// Free implements rdma.Sink.
func (s *sink) Free() error {
	s.in.topo.RLock()
	defer s.in.topo.RUnlock()
	s.in.forgetSink(s)
	return s.free()
}

func (s *sink) free() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.freed {
		return nil
	}
	s.mu.freed = true
	var errs []error
	for n, mr := range s.mu.mrs {
		errs = append(errs, mr.Close())
		delete(s.mu.mrs, n)
	}
	return errors.Join(append(errs, s.unmap())...)
}

// AllocSink implements rdma.Allocator. It returns ErrClosed if the initiator is closed.
func (in *initiator) AllocSink(size int) (rdma.Sink, error) {
	in.topo.RLock()
	defer in.topo.RUnlock()
	s, err := in.newSink("kvd-sink", size, size >= 1<<20)
	if err != nil {
		return nil, err
	}
	if err := in.rememberSink(s); err != nil {
		return nil, errors.Join(err, s.free())
	}
	return s, nil
}

// RegisterSink implements rdma.Allocator.
func (in *initiator) RegisterSink(mem []byte) (rdma.Sink, error) {
	in.topo.RLock()
	defer in.topo.RUnlock()
	s, err := in.registerSink(mem, func() error { return nil })
	if err != nil {
		return nil, err
	}
	if err := in.rememberSink(s); err != nil {
		return nil, errors.Join(err, s.free())
	}
	return s, nil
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

// registerRelaxed registers b with PCIe relaxed ordering if the library and device accept it. Some
// processors reach less than half of their bandwidth without it. It is safe wherever nothing
// depends on the order of accesses between two completions or fences.
func registerRelaxed(pd *ibv.PD, b []byte, access ibv.Access) (*ibv.MR, error) {
	if mr, err := pd.RegMR(b, access|ibv.AccessRelaxedOrdering); err == nil {
		return mr, nil
	}
	return pd.RegMR(b, access)
}
