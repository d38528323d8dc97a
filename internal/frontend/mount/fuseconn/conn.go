package fuseconn

import (
	"errors"
	"log/slog"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

const (
	// signalCheckAge is how long a request must have waited before the Conn checks whether its
	// caller has received a fatal signal.
	signalCheckAge = time.Second
	// hiddenCallerTimeout applies to callers that /proc does not show, such as those in another PID
	// namespace. The Conn cannot tell whether a signal to such a caller is fatal, so it fails the
	// caller's request after any signal, but only once the request has waited this long.
	hiddenCallerTimeout = 5 * time.Second

	outHeaderSize = int(unsafe.Sizeof(fuse.OutHeader{}))
)

// A handler answers FUSE requests in their wire format.
type handler interface {
	// handle writes the reply to a request into buf, and returns the reply's length, or zero if
	// there is no reply. buf is empty for the kinds of requests that never get a reply. If result is
	// not nil, its data completes the reply, and the caller must call its Done method.
	handle(request, buf []byte) (length int, result fuse.ReadResult)
	// undo releases the resources, such as a file handle, that a reply refers to. It is called when
	// the kernel has rejected the reply because the request is no longer pending.
	undo(opcode uint32, reply []byte)
	// inodeNumber is like FileSystem.InodeNumber.
	inodeNumber(id uint64) uint64
}

// A call tracks one request of the kernel within this process. The request itself is in slot,
// shared memory that outlives the process. Conn.mu guards the fields.
type call struct {
	slot        *slot
	header      fuse.InHeader
	arrived     time.Time
	running     bool
	interrupted bool // the caller has received a signal, which need not be fatal
	failedEarly bool // the kernel was sent an error before the handler finished
	read        readKind
	consumed    bool // the call is an INTERRUPT that no handler needs to see
	inspected   bool // Conn.interruptRead has begun to look at the caller's mappings

	// interruptErrno is the error with which the request fails if a signal ends the caller's wait.
	interruptErrno syscall.Errno
}

// A Conn exchanges requests and replies with the kernel. It is safe for concurrent use.
//
// The kernel copies each request straight into a slot of the Conn's [Memory], where the request
// stays until it has been answered. A new serving process thus finds the requests that the previous
// one left unanswered, on any version of Linux.
type Conn struct {
	mem           Memory
	log           *slog.Logger
	maxReaders    int
	buffers       sync.Pool     // holds buffers for replies
	done          chan struct{} // closed when the kernel has ended the mount
	closeDone     func()
	hiddenWarning sync.Once
	left          atomic.Bool // set once unanswered requests are left to the next serving process

	mu      sync.Mutex
	changed sync.Cond // signaled when a slot is free, handler is set or a call has failed early
	device  int       // the descriptor of /dev/fuse; set once by Attach
	handler handler   // nil while requests are queued instead of answered
	free    []*call
	active  map[*call]struct{}
	readers int
	lastUse time.Time // when a program's latest request ended
	meter   meter
}

// New returns a Conn that keeps its requests in mem. Call Attach to start reading requests.
func New(mem Memory, log *slog.Logger) *Conn {
	c := &Conn{
		mem:        mem,
		log:        log,
		maxReaders: min(max(runtime.GOMAXPROCS(0), 2), 16),
		done:       make(chan struct{}),
		active:     map[*call]struct{}{},
	}
	c.buffers.New = func() any { return new([SlotSize]byte) }
	c.closeDone = sync.OnceFunc(func() { close(c.done) })
	c.changed.L = &c.mu
	return c
}

// Attach starts to read requests from device, a mounted descriptor of /dev/fuse. It also takes over
// the requests that an earlier serving process left unanswered. All requests are queued until Serve
// is called.
func (c *Conn) Attach(device int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.device = device
	for i := range *c.mem.SlotsUsed {
		r := &call{slot: c.mem.slot(i)}
		if !r.slot.occupied() {
			c.free = append(c.free, r)
			continue
		}
		c.addLocked(r)
		go c.answer(r)
	}
	c.readers++
	go c.loop()
}

// initRequest returns a copy of the kernel's INIT request, or zeros if it has not arrived.
func (c *Conn) initRequest() []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.mem.Init)
}

// Done returns a channel that is closed when the kernel has ended the mount.
func (c *Conn) Done() <-chan struct{} { return c.done }

// Serve passes all requests to d from now on, including those that have been queued.
func (c *Conn) Serve(d *Dispatcher) { c.setHandler(d) }

// Pause queues new requests until the next call to Serve. Running requests continue.
func (c *Conn) Pause() { c.setHandler(nil) }

// Disconnect fails all queued and future requests with ENOTCONN.
func (c *Conn) Disconnect() { c.setHandler(disconnected{}) }

// setHandler passes requests to h from now on, or queues them if h is nil.
func (c *Conn) setHandler(h handler) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.handler = h
	c.changed.Broadcast()
}

// loop reads requests and answers them, until the mount ends or enough other goroutines are
// reading. The caller must have counted the new goroutine in c.readers. Answering a request on the
// goroutine that has read it saves a context switch.
func (c *Conn) loop() {
	for {
		r := c.read()
		if r == nil {
			c.closeDone()
			return
		}
		c.begin(r)
		c.warnIfHidden(r.header)
		c.answer(r)
		if !c.joinReaders() {
			return
		}
	}
}

// hiddenRemedy says how to make callers visible.
const hiddenRemedy = "run the mount in the host's PID namespace (hostPID: true in Kubernetes, --pid=host in Docker)"

// warnIfHidden warns of the first caller from another PID namespace. It ignores the kinds of requests that the
// kernel also sends by itself, which name no caller either.
func (c *Conn) warnIfHidden(header fuse.InHeader) {
	if Thread(header.Pid) != UnknownThread || (header.Opcode != opLookup && header.Opcode != opReadDirPlus) {
		return
	}
	c.hiddenWarning.Do(func() {
		c.log.Warn("a program in another PID namespace uses the mount; during an outage, any signal fails its call, " +
			"which os.walk and glob take for missing files; " + hiddenRemedy)
	})
}

func (c *Conn) joinReaders() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.readers > c.maxReaders {
		return false
	}
	c.readers++
	return true
}

// read returns the next request, or nil if the mount has ended.
func (c *Conn) read() *call {
	r := c.takeFree()
	for {
		// Zeroing the slot clears the previous request, and also faults in the first page of the
		// buffer, so that the kernel can copy the next request there without a page fault. If this
		// process were killed during such a fault, the kernel would fail the request instead of
		// leaving it for the process that takes over the mount.
		*r.slot = slot{}
		_, err := unix.Read(c.device, r.slot.buffer())
		switch {
		case err == nil:
			return r
		case errors.Is(err, unix.EINTR), errors.Is(err, unix.ENOENT):
			continue
		case !errors.Is(err, unix.ENODEV):
			c.log.Error("failed to read a request from the kernel", "err", err)
		}
		return nil
	}
}

func (c *Conn) takeFree() *call {
	c.mu.Lock()
	defer c.mu.Unlock()
	for len(c.free) == 0 && *c.mem.SlotsUsed == MaxSlots {
		c.changed.Wait()
	}
	if len(c.free) == 0 {
		*c.mem.SlotsUsed++
		return &call{slot: c.mem.slot(*c.mem.SlotsUsed - 1)}
	}
	r := c.free[len(c.free)-1]
	c.free = c.free[:len(c.free)-1]
	return r
}

// begin registers a request that was just read. If no other goroutine is reading, begin starts one,
// so that a slow request does not delay the next.
func (c *Conn) begin(r *call) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.addLocked(r)
	switch r.header.Opcode {
	case opInit:
		copy(c.mem.Init, r.slot.buffer()[:r.header.Length])
	case opInterrupt:
		r.consumed = c.interruptLocked(View[fuse.InterruptIn](r.slot.buffer()).Unique)
	}
	c.readers--
	if c.readers == 0 {
		c.readers++
		go c.loop()
	}
}

// interruptLocked records that the caller of a request has received a signal, and reports whether
// the INTERRUPT needs nothing more.
//
// Only a wait for a lock ends at any signal. The handler must not see other interrupts, because it
// answers EAGAIN unless go-fuse is running the request, and the kernel then repeats the INTERRUPT
// at once. That answer is right for a request that another goroutine has yet to register.
func (c *Conn) interruptLocked(unique uint64) (consumed bool) {
	for r := range c.active {
		if r.header.Unique == unique {
			r.interrupted = true
			return r.header.Opcode != opSetLockWait
		}
	}
	return false
}

func (c *Conn) addLocked(r *call) {
	*r = call{slot: r.slot, header: r.slot.header, arrived: time.Now()}
	r.interruptErrno = interruptErrnoOf(r.slot.buffer())
	r.read = readKindOf(r.slot.buffer())
	c.active[r] = struct{}{}
	if metered(r.header.Opcode) {
		c.meter.begin(Thread(r.header.Pid), r.arrived, r.header.Opcode == opRead)
	}
}

// start waits until the Conn has a handler for requests, marks the call as running, and returns the
// handler. It returns nil if the call needs no answer, or has been failed in the meantime.
func (c *Conn) start(r *call) handler {
	c.mu.Lock()
	defer c.mu.Unlock()
	if r.consumed {
		return nil
	}
	for c.handler == nil && !r.failedEarly {
		c.changed.Wait()
	}
	if r.failedEarly {
		return nil
	}
	r.running = true
	return c.handler
}

func (c *Conn) answer(r *call) {
	h := c.start(r)
	if h == nil {
		c.end(r)
		return
	}
	if r.slot.started != 0 && !repeatable(r.slot.buffer()) {
		// A previous process that served this mount began the request but exited without answering
		// it. The request may already have modified the file system, so running it again is unsafe.
		// Fail it with ESTALE, which makes the kernel look the path up again and retry the system
		// call against the file system's current contents.
		c.fail(r.header.Unique, syscall.ESTALE)
		c.end(r)
		return
	}
	r.slot.started = 1
	// Take a buffer only for a request that gets a reply. The kernel sends hundreds of FORGET
	// requests at once, and each buffer takes a megabyte.
	var buf []byte
	if hasReply(r.header.Opcode) {
		pooled := c.buffers.Get().(*[SlotSize]byte)
		defer c.buffers.Put(pooled)
		buf = pooled[:]
	}
	length, result := h.handle(r.slot.buffer()[:r.header.Length], buf)
	reply := buf[:length]
	var data []byte
	if result != nil {
		defer result.Done()
		data, _ = result.Bytes(nil) // never fails for data in memory
	}
	if c.left.Load() {
		return
	}
	if len(reply) > 0 && c.write(reply, data) != nil {
		h.undo(r.header.Opcode, reply)
	}
	c.end(r)
}

func (c *Conn) end(r *call) {
	r.slot.header.Length = 0
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.active, r)
	if !r.failedEarly {
		c.endWaitLocked(r)
	}
	c.free = append(c.free, r)
	if len(c.free) == 1 {
		c.changed.Broadcast()
	}
}

func (c *Conn) endWaitLocked(r *call) {
	// A statfs call does not count as use of the mount, because monitoring agents make one all the
	// time and would keep the mount from ever being idle.
	if !hasCaller(r.header.Opcode) || r.header.Opcode == opStatFS {
		return
	}
	c.lastUse = time.Now()
	if metered(r.header.Opcode) {
		c.meter.end(Thread(r.header.Pid), c.lastUse)
	}
}

// write sends the kernel one message, which consists of the given parts.
func (c *Conn) write(parts ...[]byte) error {
	for {
		if _, err := unix.Writev(c.device, parts); !errors.Is(err, unix.EINTR) {
			return err
		}
	}
}

// errorReply returns the reply that fails a request.
func errorReply(unique uint64, errno syscall.Errno) []byte {
	return bytesOf(&fuse.OutHeader{Length: uint32(outHeaderSize), Status: -int32(errno), Unique: unique})
}

func (c *Conn) fail(unique uint64, errno syscall.Errno) {
	// The write fails if the request has been answered in the meantime, which is harmless.
	_ = c.write(errorReply(unique, errno))
}

// waiting returns copies of the unanswered calls that a program is blocked on.
func (c *Conn) waiting() (calls []call) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for r := range c.active {
		if hasCaller(r.header.Opcode) && !r.failedEarly {
			calls = append(calls, *r)
		}
	}
	return calls
}

// EndWaits fails the requests of callers that have received a fatal signal, so that those callers
// can exit. The handlers of the requests keep running, so code that waits for the cluster or for a
// lock needs no cancellation. EndWaits also fails the reads of callers that have received SIGINT, and
// the requests that have been queued for longer than timeout. The Conn's owner must call it
// periodically.
//
// FUSE's INTERRUPT requests cannot replace this polling. The kernel sends only one for a call, and
// does so for any signal, even a harmless one. Answering them all with EINTR would make functions
// such as Python's os.walk conclude that a file is missing.
func (c *Conn) EndWaits(timeout time.Duration) {
	for _, r := range c.waiting() {
		age := time.Since(r.arrived)
		if age < signalCheckAge {
			continue
		}
		caller := Thread(r.header.Pid).Status()
		hidden := caller.Process() == UnknownProcess
		switch {
		case caller.dying() && isRename(r.header.Opcode):
			// The caller never sees the error. EINTR tells the kernel that the rename may yet happen, so that
			// it looks both names up again instead of keeping the old name for the renamed inode.
			c.failEarly(r.header.Unique, syscall.EINTR)
		case caller.dying():
			c.failEarly(r.header.Unique, r.interruptErrno)
		case hidden && r.interrupted && age >= hiddenCallerTimeout:
			c.log.Warn("failing the call of a program in another PID namespace, which got a signal while it waited; " +
				"if it goes on, it may miss files; " + hiddenRemedy)
			c.failEarly(r.header.Unique, r.interruptErrno)
		case !r.running && age >= timeout:
			c.failEarly(r.header.Unique, syscall.EIO)
		case r.read != notARead && caller.hasSIGINT(r.interrupted):
			c.interruptRead(r.header)
		case r.read == cachedRead && caller.thread.hasExited():
			// This is read-ahead that has outlived its caller. Other programs may be waiting for its
			// pages, and have no request that a signal could end. They now send their own.
			c.failEarly(r.header.Unique, r.interruptErrno)
		}
	}
}

// interruptRead fails a read with EINTR, unless it may be for a page fault. The kernel answers a failed
// fault with SIGBUS, which would kill a program that handles SIGINT in order to save its work.
func (c *Conn) interruptRead(header fuse.InHeader) {
	h := c.beginInspection(header.Unique)
	if h == nil {
		return
	}
	// Reading the mappings can block, which must not delay the other callers of the mount.
	go func() {
		number := h.inodeNumber(header.NodeId)
		if number != 0 && !Thread(header.Pid).mayMap(number) {
			c.failEarly(header.Unique, syscall.EINTR)
		}
	}()
}

// beginInspection returns the current handler. It returns nil if there is none, if the request with the
// given ID has been answered, or if beginInspection has already returned a handler for that request.
func (c *Conn) beginInspection(unique uint64) handler {
	c.mu.Lock()
	defer c.mu.Unlock()
	for r := range c.active {
		if r.header.Unique == unique && !r.inspected && c.handler != nil {
			r.inspected = true
			return c.handler
		}
	}
	return nil
}

// FailWaiting answers the requests that programs are blocked on with ESTALE. The kernel then
// releases the inode locks that it holds for those requests, and retries most of them once.
// Directory listings are left waiting, because programs would mistake a failed listing for an empty
// directory.
func (c *Conn) FailWaiting() {
	for _, r := range c.waiting() {
		if r.header.Opcode != opReadDirPlus {
			c.failEarly(r.header.Unique, syscall.ESTALE)
		}
	}
}

// failEarly fails the request with the given ID without waiting for its handler. A handler that is
// already running continues, and the kernel rejects its reply.
func (c *Conn) failEarly(unique uint64, errno syscall.Errno) {
	defer c.fail(unique, errno)
	c.mu.Lock()
	defer c.mu.Unlock()
	for r := range c.active {
		if r.header.Unique == unique && !r.failedEarly {
			r.failedEarly = true
			c.endWaitLocked(r)
		}
	}
	c.changed.Broadcast()
}

// Idle reports whether no program has used the mount for the duration d.
func (c *Conn) Idle(d time.Duration) bool {
	if len(c.waiting()) > 0 {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return time.Since(c.lastUse) >= d
}

// Changing reports whether a handler is running for a request that may change something. Exiting in
// the middle of such a request could lose or repeat the change.
func (c *Conn) Changing() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for r := range c.active {
		if r.running && !onlyReads(r.header.Opcode) {
			return true
		}
	}
	return false
}

// AwaitsLock reports whether a program is waiting for a file lock.
func (c *Conn) AwaitsLock() bool {
	return slices.ContainsFunc(c.waiting(), func(r call) bool { return r.header.Opcode == opSetLockWait })
}

// Leave stops answering, and leaves all unanswered requests to the next serving process. Errors
// that this process causes by shutting down then reach no program.
func (c *Conn) Leave() {
	c.Pause()
	c.left.Store(true)
}

func (c *Conn) notify(code int32, parts ...[]byte) fuse.Status {
	message := slices.Concat(make([]byte, outHeaderSize), slices.Concat(parts...))
	// The kernel expects a positive notification code in the status field, but go-fuse defines the
	// codes as negative numbers.
	*View[fuse.OutHeader](message) = fuse.OutHeader{Length: uint32(len(message)), Status: -code}
	err := c.write(message)
	if errors.Is(err, unix.EINVAL) {
		return fuse.ENOSYS
	}
	return fuse.ToStatus(err)
}

// EntryNotify makes the kernel drop a name in the directory parent from its cache, so that the next
// use looks the name up again. It blocks until the kernel can take that directory's lock.
func (c *Conn) EntryNotify(parent uint64, name string) fuse.Status {
	return c.notifyEntry(parent, name, 0)
}

// CanExpireEntries reports whether the kernel supports [Conn.ExpireEntry], as Linux does since 6.5.
func (c *Conn) CanExpireEntries() bool {
	return View[fuse.InitIn](c.initRequest()).Flags64()&fuse.CAP_HAS_EXPIRE_ONLY != 0
}

// ExpireEntry is like EntryNotify, but only ends the name's timeout. If the next lookup returns the
// same inode, its cached pages and the working directories below it are unaffected.
func (c *Conn) ExpireEntry(parent uint64, name string) fuse.Status {
	return c.notifyEntry(parent, name, fuse.EXPIRE_ONLY)
}

func (c *Conn) notifyEntry(parent uint64, name string, flags uint32) fuse.Status {
	out := fuse.NotifyInvalEntryOut{Parent: parent, NameLen: uint32(len(name)), Flags: flags}
	return c.notify(fuse.NOTIFY_INVAL_ENTRY, bytesOf(&out), []byte(name+"\x00"))
}

// InodeNotify drops the attributes of an inode from the kernel's cache. Unless off is negative, it
// also drops the cached pages of length bytes at off. A length of zero means up to the end of the
// file.
func (c *Conn) InodeNotify(id uint64, off, length int64) fuse.Status {
	return c.notify(fuse.NOTIFY_INVAL_INODE, bytesOf(&fuse.NotifyInvalInodeOut{Ino: id, Off: off, Length: length}))
}

// PruneNotify asks the kernel to forget each of the given inodes that is not in use. It returns
// ENOSYS before Linux 6.18.
func (c *Conn) PruneNotify(ids []uint64) fuse.Status {
	parts := [][]byte{bytesOf(&fuse.NotifyPruneOut{Count: uint32(len(ids))})}
	for i := range ids {
		parts = append(parts, bytesOf(&ids[i]))
	}
	return c.notify(fuse.NOTIFY_PRUNE, parts...)
}
