package clienttest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"
	"unsafe"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// Runner decides when a batch is executed and when it is complete.
type Runner = func(n *Node, b *rdma.Batch, exec func() error, done func(error))

// Net is an rdma.Provider that lets a test observe, delay and fail READs.
type Net struct {
	Cluster   *Cluster
	Transport string
	Sync      bool // Post completes inline
	// If query is set, connections implement rdma.Querier (server-side lookups).
	Query bool
	// run, if set, schedules each asynchronous batch. It may call its exec callback and then its
	// done callback at any time and from any goroutine.
	Run Runner

	Mu    sync.Mutex
	Conns []*Conn
	Trace []Read
	Down  error // if set, the device is unavailable
	Opens int   // number of times the device was opened
}

// Read is one executed READ.
type Read struct {
	Node   uint64
	Batch  int
	Region rdma.RegionID
	offset uint64
	Length int
	Dst    *byte
	Fence  bool
}

func (f *Net) Name() string                                              { return f.Transport }
func (f *Net) NewTarget(rdma.TargetConfig) (rdma.Target, error)          { return nil, rdma.ErrUnsupported }
func (f *Net) NewInitiator(rdma.InitiatorConfig) (rdma.Initiator, error) { return f, f.device() }
func (f *Net) Prepare(context.Context) (rdma.Dial, error)                { return fakeDial{f}, f.device() }

func (f *Net) device() error {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	f.Opens++
	return f.Down
}

// Unplug removes the device and breaks its connections. A nil error restores the device.
func (f *Net) Unplug(why error) {
	f.Mu.Lock()
	f.Down = why
	f.Mu.Unlock()
	if why != nil {
		f.Lose(0, fmt.Errorf("%w: device removed", rdma.ErrConnLost))
	}
}

// Lose breaks the connections to a node, or to all nodes if node is zero.
func (f *Net) Lose(node uint64, err error) {
	f.Mu.Lock()
	conns := slices.Clone(f.Conns)
	f.Mu.Unlock()
	for _, c := range conns {
		if node == 0 || c.n.ID == node {
			c.fail(err)
		}
	}
}

func (f *Net) Close() error {
	f.Mu.Lock()
	conns := f.Conns
	f.Mu.Unlock()
	for _, c := range conns {
		_ = c.Close()
	}
	return nil
}

type fakeDial struct{ f *Net }

func (d fakeDial) Offer() []byte { return []byte("offer") }
func (d fakeDial) Abort()        {}
func (d fakeDial) Connect(_ context.Context, answer []byte) (rdma.Conn, error) {
	n := d.f.Cluster.Nodes[answer[0]-1]
	c := &Conn{f: d.f, n: n, done: make(chan struct{}), out: make(map[*rdma.Batch]bool)}
	go c.watch()
	d.f.Mu.Lock()
	d.f.Conns = append(d.f.Conns, c)
	d.f.Mu.Unlock()
	if d.f.Query {
		return &fakeQuerier{c}, nil
	}
	return c, nil
}

type Conn struct {
	f    *Net
	n    *Node
	done chan struct{}
	mu   sync.Mutex
	err  error
	out  map[*rdma.Batch]bool // batches in flight
}

func (c *Conn) watch() {
	select {
	case <-c.n.stop:
		c.fail(rdma.ErrConnLost)
	case <-c.done:
	}
}

func (c *Conn) fail(err error) {
	c.mu.Lock()
	if c.err != nil {
		c.mu.Unlock()
		return
	}
	c.err = err
	var out []*rdma.Batch
	for b := range c.out {
		out = append(out, b)
	}
	clear(c.out)
	c.mu.Unlock()
	close(c.done)
	for _, b := range out {
		b.Complete(err)
	}
}

func (c *Conn) AddRegion(rdma.RegionID, uint64, []byte) error { return nil }
func (c *Conn) HasRegion(rdma.RegionID) bool                  { return true }
func (c *Conn) Done() <-chan struct{}                         { return c.done }
func (c *Conn) Synchronous() bool                             { return c.f.Sync }
func (c *Conn) Close() error                                  { c.fail(rdma.ErrClosed); return nil }
func (c *Conn) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.err
}

func (c *Conn) Post(b *rdma.Batch) {
	if c.f.Sync { // avoid a closure, which allocation tests would count
		err := c.Err()
		if err == nil {
			err = c.n.read(c.f, b)
		}
		b.CompleteInline(err)
		return
	}
	c.post(b, func() error { return c.n.read(c.f, b) })
}

func (c *Conn) post(b *rdma.Batch, exec func() error) {
	if c.f.Sync {
		if err := c.Err(); err != nil {
			b.CompleteInline(err)
			return
		}
		b.CompleteInline(exec())
		return
	}
	c.mu.Lock()
	if c.err != nil {
		c.mu.Unlock()
		b.Complete(c.err)
		return
	}
	c.out[b] = true
	c.mu.Unlock()
	done := func(err error) {
		c.mu.Lock()
		mine := c.out[b]
		delete(c.out, b)
		c.mu.Unlock()
		if mine {
			b.Complete(err)
		}
	}
	if c.f.Run == nil {
		done(exec())
		return
	}
	c.f.Run(c.n, b, func() error {
		// If a connection failure has already completed the batch, its buffers belong to the client
		// again.
		c.mu.Lock()
		defer c.mu.Unlock()
		if !c.out[b] {
			return c.err
		}
		return exec()
	}, done)
}

type fakeQuerier struct{ *Conn }

func (c *fakeQuerier) PostQuery(b *rdma.Batch, query []byte) {
	q := bytes.Clone(query)
	c.post(b, func() error {
		n := c.n
		n.Cluster.Mu.Lock()
		defer n.Cluster.Mu.Unlock()
		answer := layout.AnswerQuery(func(region uint32, offset, length uint64) []byte {
			if region != 1 || offset > uint64(len(n.Region)) || length > uint64(len(n.Region))-offset {
				return nil
			}
			return n.Region[offset:][:length]
		}, q, nil)
		if len(answer) > len(b.Reads[0].Dst) {
			return rdma.ErrExhausted
		}
		b.Reads[0].N = copy(b.Reads[0].Dst, answer)
		return nil
	})
}

var errFakeBounds = errors.New("outside")

// read executes a batch against the node's memory.
func (n *Node) read(f *Net, b *rdma.Batch) error {
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	f.Mu.Lock()
	batch := 1
	if k := len(f.Trace); k > 0 {
		batch = f.Trace[k-1].Batch + 1
	}
	for _, r := range b.Reads {
		if len(f.Trace) < 4096 {
			f.Trace = append(f.Trace, Read{n.ID, batch, r.Region, r.Offset, len(r.Dst), unsafe.SliceData(r.Dst), r.Fence})
		}
	}
	f.Mu.Unlock()
	for i := range b.Reads {
		r := &b.Reads[i]
		m := n.Region
		if r.Region == rdma.ControlRegion {
			m = n.control
		} else if r.Region != 1 {
			return fmt.Errorf("%w: region %d", rdma.ErrAccess, r.Region)
		}
		if r.Offset > uint64(len(m)) || uint64(len(r.Dst)) > uint64(len(m))-r.Offset {
			return fmt.Errorf("%w: %w", rdma.ErrAccess, errFakeBounds)
		}
		r.N = copy(r.Dst, m[r.Offset:])
	}
	return nil
}

// Delayed returns a runner that executes each node's batches in order after a delay of d.
func Delayed(t testing.TB, d time.Duration) Runner {
	type job struct {
		at   time.Time
		exec func() error
		done func(error)
	}
	queues := make([]chan job, 16)
	stop := make(chan struct{})
	t.Cleanup(func() { close(stop) })
	for i := range queues {
		queues[i] = make(chan job, 4096)
		go func() {
			for {
				select {
				case j := <-queues[i]:
					if wait := time.Until(j.at); wait > 0 {
						timer := time.NewTimer(wait)
						select {
						case <-timer.C:
						case <-stop:
						}
						timer.Stop()
					}
					j.done(j.exec())
				case <-stop:
					return
				}
			}
		}()
	}
	return func(n *Node, b *rdma.Batch, exec func() error, done func(error)) {
		queues[n.ID] <- job{time.Now().Add(d), exec, done}
	}
}

// ReadBytes returns the total size of reads.
func ReadBytes(reads []rdma.Read) (n int) {
	for _, r := range reads {
		n += len(r.Dst)
	}
	return n
}

// Gate lets a test decide when batches of one node are executed and completed.
type Gate struct {
	mu      sync.Mutex
	hold    uint64 // node whose batches are held, or zero
	execute bool   // execute batches immediately and delay only their completion
	held    []func()
}

func (h *Gate) Run(n *Node, _ *rdma.Batch, exec func() error, done func(error)) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if n.ID != h.hold {
		go done(exec())
		return
	}
	if h.execute {
		err := exec()
		h.held = append(h.held, func() { done(err) })
		return
	}
	h.held = append(h.held, func() { done(exec()) })
}

func (h *Gate) Set(node uint64, execute bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.hold, h.execute = node, execute
}

func (h *Gate) Count() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.held)
}

func (h *Gate) Release() {
	h.mu.Lock()
	held := h.held
	h.held, h.hold = nil, 0
	h.mu.Unlock()
	for _, f := range held {
		f()
	}
}
