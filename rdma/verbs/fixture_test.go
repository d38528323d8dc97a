package verbs

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/rdmatest"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const waitTimeout = testutil.WaitTimeout

// pair is a test fixture: an RDMA server (target) with one registered region and a client
// (initiator).
type pair struct {
	t      *testing.T
	rig    rdmatest.Rig
	domain rdma.Domain
	mem    *rdma.Memory
	attr   []byte
	// targets is the number of nodes that the client is told to expect.
	targets int
}

const pairRegion = 1

func newPair(t *testing.T, server, client Provider, size uint64) *pair {
	t.Helper()
	p := &pair{t: t, rig: newRig(t, server, client)}
	p.expose(size)
	return p
}

// expose registers memory of the given size in a new domain, and closes everything after the test.
func (p *pair) expose(size uint64) {
	t := p.t
	t.Helper()
	var err error
	p.mem, err = rdma.AllocMemory("verbs-test", size, rdma.MemoryOptions{Shareable: true})
	require.NoError(t, err)
	for i := 0; i < len(p.mem.Bytes()); i += 8 {
		binary.LittleEndian.PutUint64(p.mem.Bytes()[i:], uint64(i)*0x9e3779b97f4a7c15)
	}
	p.newDomain()
	t.Cleanup(func() {
		require.NoError(t, p.rig.Initiator.Close())
		require.NoError(t, p.rig.Target.Close())
		require.NoError(t, p.mem.Free())
	})
}

// newDomain registers the memory in a new domain, which replaces the current one.
func (p *pair) newDomain() {
	p.t.Helper()
	var err error
	p.domain, err = p.rig.Target.NewDomain("d")
	require.NoError(p.t, err)
	p.attr, err = p.domain.Register(pairRegion, p.mem)
	require.NoError(p.t, err)
}

func (p *pair) dial() (*conn, rdma.Endpoint, error) {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	var ep rdma.Endpoint
	c, err := rdma.Connect(ctx, p.rig.Initiator, p.remote(&ep))
	if err != nil {
		if ep != nil {
			err = errors.Join(err, ep.Close())
		}
		return nil, nil, err
	}
	return c.(*conn), ep, c.AddRegion(pairRegion, p.mem.Size(), p.attr)
}

// remote returns a control channel to the domain, which stores the endpoint of a new connection.
func (p *pair) remote(opened *rdma.Endpoint) rdma.Remote {
	return rdma.Remote{Targets: p.targets, Accept: func(ctx context.Context, offer []byte) ([]byte, error) {
		answer, ep, err := p.domain.Accept(ctx, rdma.Peer{Name: "test"}, offer)
		if ep != nil {
			*opened = ep
		}
		return answer, err
	}}
}

// firstRail returns the working rail that was opened first.
func (c *conn) firstRail() *rail { return (*c.alive.Load())[0] }

func (p *pair) connect() (*conn, rdma.Endpoint) {
	p.t.Helper()
	c, ep, err := p.dial()
	// For Soft-iWARP, rdma_cm picks a random TCP port, which a closed connection may still hold. A
	// client would try again too.
	if errors.Is(err, syscall.EADDRNOTAVAIL) {
		c, ep, err = p.dial()
	}
	require.NoError(p.t, err)
	finishAccept(c, ep)
	return c, ep
}

// finishAccept works around a race in Soft-iWARP, which replies to a connect request before it attaches
// the socket to the queue pair (siw_accept). What arrives in between stays unread until more follows, so
// a READ can stall, and an idle connection can expire for want of msgHello. A client would reconnect.
func finishAccept(c rdma.Conn, ep rdma.Endpoint) {
	// The target holds the lock of withQP while it accepts.
	for _, r := range ep.(*endpoint).rails() {
		_ = r.withQP(func(*ibv.QP) error { return nil })
	}
	for _, r := range *c.(*conn).alive.Load() {
		if r.n.connector.kind() == kindCM {
			_ = r.send(msgHello, 0) // a failure shows in the test's next call
		}
	}
}

func (p *pair) read(c rdma.Conn, dst []byte, offset uint64) error {
	b := &rdma.Batch{Reads: []rdma.Read{{Region: pairRegion, Offset: offset, Dst: dst}}}
	b.Reset()
	c.Post(b)
	if !b.Wait(context.Background(), waitTimeout) {
		return fmt.Errorf("no completion within %v", waitTimeout)
	}
	if b.Err() == nil && !bytes.Equal(dst, p.mem.Bytes()[offset:offset+uint64(len(dst))]) {
		return errors.New("wrong data")
	}
	return b.Err()
}

// load runs verified READs from several goroutines. The returned function stops them and returns
// the number of successes and any errors.
func (p *pair) load(c rdma.Conn, workers int) (stop func() (ok int, errs []error)) {
	quit := make(chan struct{})
	var wg sync.WaitGroup
	var mu sync.Mutex
	var ok int
	var errs []error
	for w := range workers {
		wg.Go(func() {
			dst := make([]byte, 4096)
			for i := uint64(0); ; i++ {
				select {
				case <-quit:
					return
				default:
				}
				err := p.read(c, dst, (uint64(w)*4096+i*64)%(p.mem.Size()-4096))
				mu.Lock()
				if err == nil {
					ok++
				} else {
					errs = append(errs, err)
				}
				mu.Unlock()
				if err != nil {
					return
				}
			}
		})
	}
	return func() (int, []error) {
		close(quit)
		wg.Wait()
		return ok, errs
	}
}

var boots atomic.Uint64

func testLog(tb testing.TB) *slog.Logger {
	if testing.Verbose() && os.Getenv("KVD_TEST_LOG") != "" {
		return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelDebug}))
	}
	return nil
}

func newRig(tb testing.TB, server, client Provider) rdmatest.Rig {
	tb.Helper()
	target, err := server.NewTarget(rdma.TargetConfig{NodeID: 7, BootID: boots.Add(1), Logger: testLog(tb)})
	require.NoError(tb, err)
	in, err := client.NewInitiator(rdma.InitiatorConfig{Logger: testLog(tb), ConnectTimeout: waitTimeout})
	require.NoError(tb, err)
	return rdmatest.Rig{Target: target, Initiator: in, Suspend: func() func() { return hold(in.(*initiator)) }}
}

// hold keeps READs from being posted to the device until the returned function is called.
func hold(in *initiator) (release func()) {
	in.held.Store(true)
	return func() {
		in.held.Store(false)
		in.mu.Lock()
		defer in.mu.Unlock()
		for c := range in.mu.conns {
			for _, r := range c.allRails() {
				r.post.Lock()
				_ = r.pumpLocked()
				r.post.Unlock()
			}
		}
	}
}

func factory(server, client Provider) rdmatest.Factory {
	return rdmatest.Factory{
		New:          func(tb testing.TB) rdmatest.Rig { return newRig(tb, server, client) },
		ForgeAnswers: forgeAnswers,
	}
}

// forgeAnswers returns copies of a valid handshake answer, each with one field corrupted.
func forgeAnswers(good []byte) (bad [][]byte) {
	forge := func(change func(*answer)) {
		a, err := decodeAnswer(good)
		if err != nil {
			panic(err)
		}
		change(&a)
		bad = append(bad, a.encode())
	}
	forge(func(a *answer) { a.nonce[0] ^= 1 })
	forge(func(a *answer) { a.nonce = nonce{} })
	forge(func(a *answer) { a.token[0] ^= 1 })
	version := bytes.Clone(good)
	version[len(answerMagic)]++
	return append(bad, version)
}
