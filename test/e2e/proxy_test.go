//go:build e2e

package e2e

import (
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// fault is a way in which the proxy disturbs responses.
type fault int

const (
	noFault    fault = iota
	flipBits         // flip a bit in some responses
	disconnect       // close the connection mid-response
	stall            // hold responses until the fault changes
	dropBytes        // drop bytes but keep the connection open
)

func (s fault) String() string {
	return [...]string{"pass", "flip", "cut", "stall", "lose"}[s]
}

// proxy injects faults between a client and a node's TCP transport port.
type proxy struct {
	l  net.Listener
	wg sync.WaitGroup
	mu struct {
		sync.Mutex
		target  string
		mode    fault
		changed chan struct{} // closed when the fault changes
		conns   map[net.Conn]bool
		closed  bool
		bytes   int
		faults  int
	}
}

func newProxy(t testing.TB) *proxy {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	p := &proxy{l: l}
	p.mu.conns = map[net.Conn]bool{}
	p.mu.changed = make(chan struct{})
	p.wg.Add(1)
	go p.accept()
	t.Cleanup(p.close)
	return p
}

func (p *proxy) addr() string { return p.l.Addr().String() }

func (p *proxy) setTarget(addr string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.mu.target = addr
}

func (p *proxy) set(mode fault) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.mu.mode = mode
	close(p.mu.changed)
	p.mu.changed = make(chan struct{})
}

func (p *proxy) bytes() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.bytes
}

func (p *proxy) count(n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.mu.bytes += n
}

func (p *proxy) injected() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.faults
}

func (p *proxy) close() {
	_ = p.l.Close()
	p.mu.Lock()
	p.mu.closed = true
	for c := range p.mu.conns {
		_ = c.Close()
	}
	close(p.mu.changed)
	p.mu.changed = nil
	p.mu.Unlock()
	p.wg.Wait()
}

// track registers c for cleanup. If the proxy is closed, it closes c and returns false.
func (p *proxy) track(c net.Conn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mu.closed {
		_ = c.Close()
		return false
	}
	p.mu.conns[c] = true
	return true
}

func (p *proxy) release(c net.Conn) {
	_ = c.Close()
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.mu.conns, c)
}

func (p *proxy) accept() {
	defer p.wg.Done()
	for {
		down, err := p.l.Accept()
		if err != nil {
			return
		}
		p.mu.Lock()
		target := p.mu.target
		p.mu.Unlock()
		up, err := net.DialTimeout("tcp", target, 5*time.Second)
		if err != nil {
			_ = down.Close()
			continue
		}
		if !p.track(down) || !p.track(up) {
			_ = up.Close()
			return
		}
		p.wg.Add(2)
		go func() {
			defer p.wg.Done()
			_, _ = io.Copy(up, down)
			p.release(up)
		}()
		go func() {
			defer p.wg.Done()
			_ = p.forwardResponses(down, up)
			p.release(down)
		}()
	}
}

var errCut = errors.New("cut")

// handshakeBytes is how much of each connection is exempt from faults. After a failed handshake the
// client avoids the transport for 30 seconds, which would leave the reads untested.
const handshakeBytes = 512

// forwardResponses copies from the node to the client and injects the current fault.
func (p *proxy) forwardResponses(down, up net.Conn) error {
	buf := make([]byte, 64<<10)
	for sent := 0; ; {
		n, err := up.Read(buf)
		if n > 0 {
			b, cut := buf[:n], false
			if sent >= handshakeBytes {
				b, cut = p.inject(b)
			}
			sent += n
			p.count(n)
			if _, werr := down.Write(b); werr != nil {
				return werr
			}
			if cut {
				return errCut
			}
		}
		if err != nil {
			return err
		}
	}
}

// inject returns the bytes to send in place of b and whether to close the connection afterward.
func (p *proxy) inject(b []byte) (out []byte, cut bool) {
	p.mu.Lock()
	mode, changed := p.mu.mode, p.mu.changed
	faults := true
	switch {
	case mode == flipBits && rand.IntN(3) == 0:
		b[rand.IntN(len(b))] ^= 1 << rand.IntN(8)
	case mode == disconnect && rand.IntN(10) == 0:
		b, cut = b[:rand.IntN(len(b))], true
	case mode == dropBytes && rand.IntN(10) == 0:
		b = b[:rand.IntN(len(b))]
	case mode == stall && changed != nil:
	default:
		faults = false
	}
	if faults {
		p.mu.faults++
	}
	p.mu.Unlock()
	if mode == stall && changed != nil {
		<-changed
	}
	return b, cut
}
