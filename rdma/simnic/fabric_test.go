package simnic

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"
	"unsafe"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/rdma"
	"github.com/stretchr/testify/require"
)

// A single-threaded workload with faults must be fully determined by its seed.
func TestSameSeedSameHistory(t *testing.T) {
	seen := make(map[string]uint64)
	var failed, good int
	for seed := range uint64(40) {
		h := history(t, seed)
		require.Equal(t, h, history(t, seed), "seed %d", seed)
		if other, ok := seen[h]; ok {
			t.Fatalf("seeds %d and %d produced the same history", seed, other)
		}
		seen[h] = seed
		failed += strings.Count(h, "rdma: ")
		good += strings.Count(h, ": ok")
	}
	t.Logf("%d READs succeeded, %d batches or dials failed", good, failed)
	require.NotZero(t, good)
	require.NotZero(t, failed)
}

// history runs a random workload and returns a timestamped log of the client's results.
func history(t *testing.T, seed uint64) string {
	clk := clock.NewManual(time.Unix(0, 0))
	const us = time.Microsecond
	f, err := New(Config{
		Seed:        seed,
		Clock:       clk,
		Stepped:     true,
		TearOneIn:   2,
		LoseOneIn:   60,
		RevokeOneIn: 90,
		Timeout:     300 * us,
		Delay:       Range{us, 90 * us},
		Gap:         Range{0, 3 * us},
		Return:      Range{us, 40 * us},
		Pause:       Range{0, 9 * us},
	})
	require.NoError(t, err)
	defer f.Close()
	p := &workload{t: t, f: f, clk: clk, rnd: rand.New(rand.NewPCG(seed, 1))}
	p.mem, err = rdma.AllocMemory("history", 4096, rdma.MemoryOptions{})
	require.NoError(t, err)
	defer func() { require.NoError(t, p.mem.Free()) }()
	p.ini, err = f.Host("c").NewInitiator(rdma.InitiatorConfig{})
	require.NoError(t, err)
	p.boot()
	p.conns = make([]rdma.Conn, 3)
	for range 400 {
		p.act()
	}
	f.Heal("c", "s")
	p.settle()
	return p.out.String()
}

type workload struct {
	t      *testing.T
	f      *Fabric
	clk    *clock.Manual
	rnd    *rand.Rand
	mem    *rdma.Memory
	ini    rdma.Initiator
	domain rdma.Domain
	attr   []byte
	boots  uint64
	conns  []rdma.Conn
	posted []*named
	out    strings.Builder
}

func (p *workload) boot() {
	p.boots++
	target, err := p.f.Host("s").NewTarget(rdma.TargetConfig{BootID: p.boots})
	require.NoError(p.t, err)
	p.domain, err = target.NewDomain("d")
	require.NoError(p.t, err)
	p.attr, err = p.domain.Register(0, p.mem)
	require.NoError(p.t, err)
}

func (p *workload) act() {
	switch n := p.rnd.IntN(100); {
	case n < 50:
		p.post(p.rnd.IntN(len(p.conns)))
	case n < 80:
		off := 8 * p.rnd.IntN(512)
		atomic.StoreUint64((*uint64)(unsafe.Pointer(&p.mem.Bytes()[off])), p.rnd.Uint64())
	case n < 83:
		p.f.Partition("c", "s")
	case n < 88:
		p.f.Heal("c", "s")
	case n < 89:
		p.f.Kill("s")
		p.boot()
	case n < 90:
		p.f.Lose("c", "s")
	}
	for range p.rnd.IntN(6) {
		p.step()
	}
}

func (p *workload) post(i int) {
	c := p.conns[i]
	if c == nil || c.Err() != nil {
		dial, err := p.ini.Prepare(context.Background())
		require.NoError(p.t, err)
		answer, _, err := p.domain.Accept(context.Background(), rdma.Peer{}, dial.Offer())
		require.NoError(p.t, err)
		if c, err = dial.Connect(context.Background(), answer); err != nil {
			fmt.Fprintf(&p.out, "dial: %v\n", err)
			return
		}
		require.NoError(p.t, c.AddRegion(0, p.mem.Size(), p.attr))
		p.conns[i] = c
	}
	b := &rdma.Batch{}
	for range 1 + p.rnd.IntN(3) {
		n := 1 + p.rnd.IntN(200)
		b.Reads = append(b.Reads, rdma.Read{Offset: p.rnd.Uint64N(uint64(4096 - n)), Dst: make([]byte, n)})
	}
	b.Reset()
	p.posted = append(p.posted, &named{name: fmt.Sprintf("%d/%d", i, len(p.posted)), b: b})
	c.Post(b)
}

// step runs the next event and logs the batches that it completed.
func (p *workload) step() bool {
	at, ok := p.f.Next()
	if !ok {
		return false
	}
	if d := at.Sub(p.clk.Now()); d > 0 {
		p.clk.Advance(d)
	}
	require.True(p.t, p.f.Step())
	p.posted = slices.DeleteFunc(p.posted, func(n *named) bool {
		if !n.b.Completed() {
			return false
		}
		fmt.Fprintf(&p.out, "%v %s: ", at.Sub(epoch), n.name)
		if n.b.Err() != nil {
			fmt.Fprintln(&p.out, n.b.Err())
			return true
		}
		for _, r := range n.b.Reads {
			fmt.Fprintf(&p.out, "%x ", r.Dst)
		}
		fmt.Fprintln(&p.out, ": ok")
		return true
	})
	return true
}

// settle runs all remaining events and checks that every batch completed.
func (p *workload) settle() {
	for p.step() {
	}
	for _, n := range p.posted {
		require.True(p.t, n.b.Completed(), "batch %s never completed", n.name)
	}
}

// Torn READs mix words from different writes, but never tear an individual word.
func TestTornReadsMix(t *testing.T) {
	f, err := New(Config{Seed: 5, TearOneIn: 2, Pause: Range{Max: 50 * time.Microsecond}})
	require.NoError(t, err)
	defer f.Close()
	p := &workload{t: t, f: f}
	p.mem, err = rdma.AllocMemory("torn", 4096, rdma.MemoryOptions{})
	require.NoError(t, err)
	p.ini, err = f.Host("c").NewInitiator(rdma.InitiatorConfig{})
	require.NoError(t, err)
	p.boot()
	dial, err := p.ini.Prepare(context.Background())
	require.NoError(t, err)
	answer, _, err := p.domain.Accept(context.Background(), rdma.Peer{}, dial.Offer())
	require.NoError(t, err)
	c, err := dial.Connect(context.Background(), answer)
	require.NoError(t, err)
	require.NoError(t, c.AddRegion(0, p.mem.Size(), p.attr))

	stop := make(chan struct{})
	done := make(chan struct{})
	go func() {
		defer close(done)
		for k := uint64(0); ; k++ {
			select {
			case <-stop:
				return
			default:
			}
			for i := 0; i < 4096; i += 8 {
				atomic.StoreUint64((*uint64)(unsafe.Pointer(&p.mem.Bytes()[i])), k&0xff*0x0101010101010101)
			}
		}
	}()
	b := &rdma.Batch{Reads: []rdma.Read{{Dst: make([]byte, 1024)}}}
	mixed := 0
	for deadline := time.Now().Add(20 * time.Second); mixed < 20 && time.Now().Before(deadline); {
		b.Reset()
		c.Post(b)
		require.True(t, b.Wait(context.Background(), 20*time.Second))
		require.NoError(t, b.Err())
		first := binary.NativeEndian.Uint64(b.Reads[0].Dst)
		for i := 0; i < 1024; i += 8 {
			w := binary.NativeEndian.Uint64(b.Reads[0].Dst[i:])
			require.Equal(t, w&0xff*0x0101010101010101, w, "word %d is torn", i/8)
			if w != first {
				mixed++
				break
			}
		}
	}
	close(stop)
	<-done
	require.GreaterOrEqual(t, mixed, 20, "too few torn READs")
	f.Close()
	require.NoError(t, p.mem.Free())
}

// With a manual clock, the background goroutine completes a READ exactly when it is due.
func TestManualClockServes(t *testing.T) {
	clk := clock.NewManual(time.Unix(0, 0))
	f, err := New(Config{Clock: clk, Delay: Range{Min: time.Second}})
	require.NoError(t, err)
	defer f.Close()
	b, free := postOne(t, f)
	defer free()
	clk.Advance(time.Second - 1)
	require.False(t, b.Wait(context.Background(), 10*time.Millisecond))
	clk.Advance(1)
	require.True(t, b.Wait(context.Background(), 20*time.Second))
	require.NoError(t, b.Err())
}

// postOne posts a READ of 64 bytes on a fresh fabric.
func postOne(t require.TestingT, f *Fabric) (*rdma.Batch, func()) {
	mem, err := rdma.AllocMemory("one", 4096, rdma.MemoryOptions{})
	require.NoError(t, err)
	target, err := f.Host("s").NewTarget(rdma.TargetConfig{})
	require.NoError(t, err)
	d, err := target.NewDomain("d")
	require.NoError(t, err)
	attr, err := d.Register(0, mem)
	require.NoError(t, err)
	ini, err := f.Host("c").NewInitiator(rdma.InitiatorConfig{})
	require.NoError(t, err)
	dial, err := ini.Prepare(context.Background())
	require.NoError(t, err)
	answer, _, err := d.Accept(context.Background(), rdma.Peer{}, dial.Offer())
	require.NoError(t, err)
	c, err := dial.Connect(context.Background(), answer)
	require.NoError(t, err)
	require.NoError(t, c.AddRegion(0, mem.Size(), attr))
	b := &rdma.Batch{Reads: []rdma.Read{{Dst: make([]byte, 64)}}}
	b.Reset()
	c.Post(b)
	return b, func() {
		f.Close()
		if err := mem.Free(); err != nil {
			panic(err)
		}
	}
}

func TestConfigValidate(t *testing.T) {
	for _, c := range []Config{
		{TearOneIn: -1},
		{LoseOneIn: -1},
		{RevokeOneIn: -1},
		{Timeout: -1},
		{AcceptTimeout: -1},
		{Delay: Range{Min: -1}},
	} {
		_, err := New(c)
		require.ErrorContains(t, err, "negative", "%+v", c)
	}
}

func TestOneTargetPerHost(t *testing.T) {
	f, err := New(Config{})
	require.NoError(t, err)
	defer f.Close()
	first, err := f.Host("s").NewTarget(rdma.TargetConfig{BootID: 1})
	require.NoError(t, err)
	_, err = f.Host("s").NewTarget(rdma.TargetConfig{BootID: 2})
	require.ErrorIs(t, err, rdma.ErrExhausted)
	require.NoError(t, first.Close())
	second, err := f.Host("s").NewTarget(rdma.TargetConfig{BootID: 2})
	require.NoError(t, err)
	require.NoError(t, first.Close(), "closing the old target again must not affect the new one")
	_, err = second.NewDomain("d")
	require.NoError(t, err)
	_, err = f.Host(strings.Repeat("x", 256)).NewTarget(rdma.TargetConfig{})
	require.Error(t, err)
}

const misuseEnv = "SIMNIC_TEST_MISUSE"

// misuse causes a deliberate data race by accessing the buffer of an in-flight READ.
func misuse() {
	f, err := New(Config{Delay: Range{Min: 20 * time.Millisecond}})
	if err != nil {
		panic(err)
	}
	b, free := postOne(panicker{}, f)
	defer free()
	for !b.Completed() {
		for i := range b.Reads[0].Dst {
			b.Reads[0].Dst[i]++
		}
	}
}

type panicker struct{}

func (panicker) Errorf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }
func (panicker) FailNow()                          { panic("failed") }

// The order of simultaneous posts on different connections must not affect the results.
func TestSimultaneousPostsCommute(t *testing.T) {
	differ := false
	for seed := range uint64(20) {
		one := posts(t, seed, 0, 1)
		other := posts(t, seed, 1, 0)
		require.Equal(t, one, other, "seed %d", seed)
		differ = differ || !slices.Equal(one, posts(t, seed+1, 0, 1))
	}
	require.True(t, differ, "the results do not depend on the seed")
}

// posts submits one batch per connection, in the given order and at the same simulated time, and
// returns the completion times.
func posts(t *testing.T, seed uint64, order ...int) []string {
	clk := clock.NewManual(time.Unix(0, 0))
	const us = time.Microsecond
	f, err := New(Config{
		Seed:      seed,
		Clock:     clk,
		Stepped:   true,
		TearOneIn: 2,
		Delay:     Range{us, us},
		Gap:       Range{0, 30 * us},
		Return:    Range{us, 400 * us},
		Pause:     Range{0, 90 * us},
	})
	require.NoError(t, err)
	defer f.Close()
	p := &workload{t: t, f: f, clk: clk}
	p.mem, err = rdma.AllocMemory("moment", 4096, rdma.MemoryOptions{})
	require.NoError(t, err)
	defer func() { require.NoError(t, p.mem.Free()) }()
	p.ini, err = f.Host("c").NewInitiator(rdma.InitiatorConfig{})
	require.NoError(t, err)
	p.boot()
	batches := make([]*rdma.Batch, len(order))
	for i := range batches {
		dial, err := p.ini.Prepare(t.Context())
		require.NoError(t, err)
		answer, _, err := p.domain.Accept(t.Context(), rdma.Peer{}, dial.Offer())
		require.NoError(t, err)
		c, err := dial.Connect(t.Context(), answer)
		require.NoError(t, err)
		require.NoError(t, c.AddRegion(0, p.mem.Size(), p.attr))
		p.conns = append(p.conns, c)
		b := &rdma.Batch{}
		for range 3 {
			b.Reads = append(b.Reads, rdma.Read{Dst: make([]byte, 512)})
		}
		b.Reset()
		batches[i] = b
	}
	for _, i := range order {
		p.conns[i].Post(batches[i])
	}
	var list []string
	for over := make([]bool, len(order)); p.step(); {
		for i, b := range batches {
			if b.Completed() && !over[i] {
				over[i] = true
				list = append(list, fmt.Sprintf("%d after %v: %v", i, clk.Now().Sub(epoch), b.Err()))
			}
		}
	}
	require.Len(t, list, len(order))
	return list
}
