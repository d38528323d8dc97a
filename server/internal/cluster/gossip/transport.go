package gossip

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"
)

// maxStreams limits concurrent inbound connections. Excess connections are closed, and peers retry
// the state exchange later.
const maxStreams = 64

// maxStreamBytes limits what one connection may send, because memberlist buffers up to 20 MiB
// before it authenticates a message. This is enough for the state of more than 1,000 nodes.
const maxStreamBytes = 1 << 20

// transport extends memberlist's transport with counters, a limit on inbound connections, and a
// Shutdown that closes open connections.
type transport struct {
	*memberlist.NetTransport
	advertise netip.AddrPort

	packets chan *memberlist.Packet
	streams chan net.Conn
	slots   chan struct{} // semaphore for inbound connections

	ctx    context.Context // canceled when Shutdown begins
	cancel context.CancelFunc
	ended  chan struct{} // closed once the listeners have stopped
	wg     sync.WaitGroup
	mu     struct {
		sync.Mutex
		open   map[net.Conn]struct{}
		closed bool
	}

	streamsRefused atomic.Uint64
}

var _ memberlist.NodeAwareTransport = (*transport)(nil)

// bindAttempts bounds the search for a port that is free for both UDP and TCP.
const bindAttempts = 20

func newTransport(listen netip.AddrPort, advertise string, log slog.Handler) (*transport, error) {
	t := &transport{
		packets: make(chan *memberlist.Packet),
		streams: make(chan net.Conn),
		slots:   make(chan struct{}, maxStreams),
		ended:   make(chan struct{}),
	}
	t.mu.open = map[net.Conn]struct{}{}
	var err error
	for range bindAttempts {
		t.NetTransport, err = memberlist.NewNetTransport(&memberlist.NetTransportConfig{
			BindAddrs: []string{listen.Addr().String()},
			BindPort:  int(listen.Port()),
			Logger:    slog.NewLogLogger(log, slog.LevelDebug),
		})
		if err == nil || listen.Port() != 0 {
			break
		}
	}
	if err != nil {
		return nil, fmt.Errorf("%w: failed to listen on %s (UDP and TCP): %w", ErrConfig, listen, err)
	}
	t.advertise = netip.AddrPortFrom(listen.Addr(), uint16(t.GetAutoBindPort()))
	if advertise != "" {
		t.advertise = netip.MustParseAddrPort(advertise) // Config.Validate has checked that the address parses
	}
	t.ctx, t.cancel = context.WithCancel(context.Background())
	t.wg.Go(t.receivePackets)
	t.wg.Go(t.receiveStreams)
	return t, nil
}

func (t *transport) receivePackets() {
	for {
		select {
		case p := <-t.NetTransport.PacketCh():
			select {
			case t.packets <- p:
			case <-t.ctx.Done(): // drop the packet during shutdown
			}
		case <-t.ended:
			return
		}
	}
}

func (t *transport) receiveStreams() {
	for {
		select {
		case c := <-t.NetTransport.StreamCh():
			select {
			case t.slots <- struct{}{}:
			default:
				t.streamsRefused.Add(1)
				_ = c.Close()
				continue
			}
			tracked := t.track(c, func() { <-t.slots })
			if tracked == nil {
				continue
			}
			select {
			case t.streams <- tracked:
			case <-t.ctx.Done():
				_ = tracked.Close()
			}
		case <-t.ended:
			return
		}
	}
}

// track registers c to be closed by Shutdown. After Shutdown it closes c and returns nil.
func (t *transport) track(c net.Conn, onClose func()) net.Conn {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed {
		_ = c.Close()
		onClose()
		return nil
	}
	t.mu.open[c] = struct{}{}
	return &conn{Conn: c, reader: io.LimitReader(c, maxStreamBytes), t: t, onClose: onClose}
}

type conn struct {
	net.Conn
	reader  io.Reader
	t       *transport
	once    sync.Once
	onClose func()
}

func (c *conn) Read(p []byte) (int, error) { return c.reader.Read(p) }

func (c *conn) Close() error {
	c.once.Do(func() {
		c.t.mu.Lock()
		delete(c.t.mu.open, c.Conn)
		c.t.mu.Unlock()
		c.onClose()
	})
	return c.Conn.Close()
}

// FinalAdvertiseAddr implements memberlist.Transport.
func (t *transport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return t.advertise.Addr().Unmap().AsSlice(), int(t.advertise.Port()), nil
}

// PacketCh implements memberlist.Transport.
func (t *transport) PacketCh() <-chan *memberlist.Packet { return t.packets }

// StreamCh implements memberlist.Transport.
func (t *transport) StreamCh() <-chan net.Conn { return t.streams }

// DialTimeout implements memberlist.Transport.
func (t *transport) DialTimeout(addr string, timeout time.Duration) (net.Conn, error) {
	return t.DialAddressTimeout(memberlist.Address{Addr: addr}, timeout)
}

// DialAddressTimeout implements memberlist.NodeAwareTransport.
func (t *transport) DialAddressTimeout(addr memberlist.Address, timeout time.Duration) (net.Conn, error) {
	c, err := (&net.Dialer{Timeout: timeout}).DialContext(t.ctx, "tcp", addr.Addr)
	if err != nil {
		return nil, err
	}
	if tracked := t.track(c, func() {}); tracked != nil {
		return tracked, nil
	}
	return nil, ErrClosed
}

// Shutdown closes all connections and waits for the listeners to stop.
func (t *transport) Shutdown() error {
	t.cancelStreams()
	// NetTransport.Shutdown waits for memberlist's listeners, which may be blocked handing over a
	// packet or connection. Closing t.ended stops the goroutines that receive those, so doing it
	// first could deadlock.
	err := t.NetTransport.Shutdown()
	close(t.ended)
	t.wg.Wait()
	return err
}

// cancelStreams closes open connections and aborts dials in progress.
func (t *transport) cancelStreams() {
	t.cancel()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.mu.closed = true
	for c := range t.mu.open {
		_ = c.Close()
	}
}
