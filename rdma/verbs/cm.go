package verbs

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/rdma/verbs/ibv"
	"github.com/kvd-io/kvd/rdma/wire"
)

// cmAvailable returns an error if rdma_cm, which iWARP requires, is unavailable.
func cmAvailable() error { return ibv.RDMACMAvailable() }

// cmConnector is the connector for an iWARP device. The answer carries the target's rdma_cm addresses
// and a single-use token, which the client presents in its connect request.
//
// iWARP differs from InfiniBand and RoCE in these ways:
//   - SEND has no immediate data. The client sends empty messages, and the target sends its bye
//     reason as a payload.
//   - READ destinations must be remotely writable, so each rail isolates its bounce blocks in a
//     separate protection domain.
//   - Soft-iWARP does not distinguish a rejected READ from a lost connection; see accessError.
//   - Soft-iWARP cannot fence a READ, so the rail waits for earlier READs before it posts one.
//   - A disconnect is reported by an rdma_cm event rather than by completions.
type cmConnector struct {
	n   *nic
	p   Provider
	log *slog.Logger
	ch  *ibv.CMChannel

	running sync.WaitGroup
	quit    chan struct{}

	mu struct {
		sync.Mutex
		addrs     []netip.Addr // IP addresses of the device
		listeners []*ibv.CMID
		at        []netip.AddrPort // listen addresses
		tokens    map[cmToken]*servedRail
		owners    map[*ibv.CMID]any // *servedRail or *cmDial
	}
	// listen serializes the creation of listeners on the first accept.
	listen sync.Mutex
}

// cmToken is a single-use secret that the server issues and the client presents in its rdma_cm
// connect request.
type cmToken [16]byte

// openCM gives an iWARP device its connector. Queue pairs use the device context opened by this package
// rather than rdma_cm's, so one registration of a region serves all connections.
func openCM(n *nic, p Provider, log *slog.Logger) (err error) {
	if err := cmAvailable(); err != nil {
		return err
	}
	if n.padding, err = reserveInvalidOffset(n); err != nil {
		return err
	}
	ch, err := ibv.NewCMChannel()
	if err != nil {
		return err
	}
	l := &cmConnector{n: n, p: p, log: log, ch: ch, quit: make(chan struct{})}
	l.mu.tokens = make(map[cmToken]*servedRail)
	l.mu.owners = make(map[*ibv.CMID]any)
	n.connector = l
	l.running.Go(l.run)
	return nil
}

// reserveInvalidOffset works around a Soft-iWARP bug. The kernel gives each new queue the lowest
// free mmap offset. The library mistakes offset 0x90000 for its error marker (SIW_INVAL_UOBJ_KEY)
// and fails to create any queue that gets it. Creating a large, unused completion queue first
// occupies that offset, so that no other queue gets it.
func reserveInvalidOffset(n *nic) (*ibv.CQ, error) {
	const softIWARP, refused, entryBytes = 0x626d74, 0x90000, 32
	if n.attr.VendorID != softIWARP {
		return nil, nil
	}
	return n.ctx.NewCQ(ibv.CQConfig{Depth: refused/entryBytes + 1})
}

func (l *cmConnector) kind() kind { return kindCM }

// close releases the listeners and the event channel. All queue pairs must already be closed.
func (l *cmConnector) close() error {
	close(l.quit)
	if err := l.ch.SetDeadline(past); err != nil {
		l.log.Error("verbs: failed to interrupt the rdma_cm event loop", "device", l.n.name, "err", err)
	}
	l.running.Wait()
	l.mu.Lock()
	listeners := l.mu.listeners
	l.mu.listeners = nil
	l.mu.at = nil
	l.mu.Unlock()
	var errs []error
	for _, id := range listeners {
		errs = append(errs, id.Close())
	}
	return errors.Join(append(errs, l.ch.Close())...)
}

// run dispatches rdma_cm events until the connector is closed.
func (l *cmConnector) run() {
	for {
		ev, err := l.ch.Next()
		select {
		case <-l.quit:
			if err == nil && ev.Type == ibv.CMConnectRequest {
				l.reject(ev.ID)
			}
			return
		default:
		}
		if err != nil {
			l.log.Error("verbs: failed to read rdma_cm event", "device", l.n.name, "err", err)
			l.n.fatal.Store(true) // the next rescan reopens the device
			return
		}
		if ev.Type == ibv.CMConnectRequest {
			l.request(ev)
			continue
		}
		l.mu.Lock()
		owner := l.mu.owners[ev.ID]
		l.mu.Unlock()
		switch o := owner.(type) {
		case *servedRail:
			l.servedEvent(o, ev)
		case *cmDial:
			o.event(ev)
		default:
			if ev.Type == ibv.CMDeviceRemoval { // event on a listener
				l.n.fatal.Store(true)
			}
		}
	}
}

func (l *cmConnector) own(id *ibv.CMID, owner any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.owners[id] = owner
}

// destroyID stops dispatching events for id and closes it.
func (l *cmConnector) destroyID(id *ibv.CMID) {
	l.mu.Lock()
	delete(l.mu.owners, id)
	l.mu.Unlock()
	if err := id.Close(); err != nil {
		l.log.Error("verbs: failed to destroy rdma_cm ID", "device", l.n.name, "err", err)
	}
}

// maxCMAddrs limits the IP addresses used per device.
const maxCMAddrs = 16

// addresses returns the device's IP addresses, which it finds by test-binding local addresses.
func (l *cmConnector) addresses() ([]netip.Addr, error) {
	l.mu.Lock()
	addrs := l.mu.addrs
	l.mu.Unlock()
	if len(addrs) > 0 {
		return addrs, nil
	}
	host, err := l.hostAddresses()
	if err != nil {
		return nil, fmt.Errorf("verbs: %s: list local addresses: %w", l.n.name, err)
	}
	for _, a := range host {
		prefix, err := netip.ParsePrefix(a.String())
		if err != nil || len(addrs) == maxCMAddrs {
			continue
		}
		ip := prefix.Addr().Unmap()
		if ip.IsLinkLocalUnicast() || ip.IsLoopback() ||
			(len(l.p.GIDAddresses) > 0 && !slices.Contains(l.p.GIDAddresses, ip)) {
			continue
		}
		id, err := l.ch.NewID()
		if err != nil {
			return nil, fmt.Errorf("verbs: find the IP addresses of %s: %w", l.n.name, err)
		}
		if id.Bind(netip.AddrPortFrom(ip, 0)) == nil && id.DeviceName() == l.n.name {
			addrs = append(addrs, ip)
		}
		if err := id.Close(); err != nil {
			return nil, fmt.Errorf("verbs: find the IP addresses of %s: %w", l.n.name, err)
		}
	}
	if len(addrs) == 0 {
		return nil, errors.New("no usable IP address, which rdma_cm requires; assign one to its network interface")
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.addrs = addrs
	return addrs, nil
}

// hostAddresses returns the addresses of the interface whose MAC address matches the device's GID,
// or all local addresses if none matches. Binding another device's address would make librdmacm
// keep that device open until the process exits, which blocks its removal.
func (l *cmConnector) hostAddresses() ([]net.Addr, error) {
	interfaces, err := net.Interfaces()
	if err != nil {
		return nil, err
	}
	var own []net.Addr
	for port := 1; port <= l.n.attr.Ports; port++ {
		gids, err := l.n.ctx.GIDs(port)
		if err != nil {
			return nil, err
		}
		for _, i := range interfaces {
			has := func(e ibv.GIDEntry) bool {
				return len(i.HardwareAddr) == 6 && bytes.HasPrefix(e.GID[:], i.HardwareAddr)
			}
			if !slices.ContainsFunc(gids, has) {
				continue
			}
			addrs, err := i.Addrs()
			if err != nil {
				return nil, err
			}
			own = append(own, addrs...)
		}
	}
	if len(own) > 0 {
		return own, nil
	}
	return net.InterfaceAddrs()
}

// nearest sorts addresses by their longest common prefix with any peer address.
func (l *cmConnector) nearest(at []netip.AddrPort, peer []netip.Addr) []netip.AddrPort {
	bits := func(a netip.AddrPort) int {
		best := 0
		if a.Addr() == l.p.PreferAddress.Unmap() {
			best++ // PreferAddress breaks ties between equally long prefix matches
		}
		for _, p := range peer {
			if p.Is4() == a.Addr().Is4() {
				best = max(best, 2*commonBits(p.As16(), a.Addr().As16())+best&1)
			}
		}
		return best
	}
	out := slices.Clone(at)
	slices.SortStableFunc(out, func(a, b netip.AddrPort) int { return cmp.Compare(bits(b), bits(a)) })
	return out
}

// These constants describe the iWARP parts of the handshake: the side.extra field and the private
// data of an rdma_cm connect request.
const (
	maxCMOfferAddrs  = 3
	maxCMAnswerAddrs = 2
	cmPrivateMagic   = "kvdv"
)

// encodeCMOffer encodes the client's IP addresses.
func encodeCMOffer(addrs []netip.Addr) []byte {
	addrs = addrs[:min(len(addrs), maxCMOfferAddrs)]
	w := wire.Writer{}
	w.Count(len(addrs))
	for _, a := range addrs {
		b := a.As16()
		w = append(w, b[:]...)
	}
	return w
}

func decodeCMOffer(b []byte) (addrs []netip.Addr, err error) {
	r := wire.NewReader(b, "verbs rdma_cm offer")
	for range r.Count(maxCMOfferAddrs, "addresses") {
		if b := r.Take(16); b != nil {
			addrs = append(addrs, netip.AddrFrom16([16]byte(b)).Unmap())
		}
	}
	return addrs, r.End()
}

// cmAnswer is the iWARP part of the server's handshake response: a single-use connect token and the
// addresses that the server listens on.
type cmAnswer struct {
	token cmToken
	at    []netip.AddrPort
}

func (a cmAnswer) encode() []byte {
	w := append(wire.Writer{}, a.token[:]...)
	w.Count(len(a.at))
	for _, at := range a.at {
		b := at.Addr().As16()
		w = append(w, b[:]...)
		w.U16(at.Port())
	}
	return w
}

func decodeCMAnswer(b []byte) (a cmAnswer, err error) {
	r := wire.NewReader(b, "verbs rdma_cm answer")
	copy(a.token[:], r.Take(len(a.token)))
	for range r.Count(maxCMAnswerAddrs, "addresses") {
		ip := r.Take(16)
		port := r.U16()
		if ip != nil {
			a.at = append(a.at, netip.AddrPortFrom(netip.AddrFrom16([16]byte(ip)).Unmap(), port))
		}
	}
	if r.Err() == nil && len(a.at) == 0 {
		r.Fail("the server listed no addresses, want at least one")
	}
	return a, r.End()
}

// cmPrivate encodes the private data of a connect request.
func cmPrivate(t cmToken) []byte {
	w := wire.Writer(cmPrivateMagic)
	w.U8(protocolVersion)
	return append(w, t[:]...)
}

// parseCMPrivate decodes a connect request's private data, ignoring trailing padding.
func parseCMPrivate(b []byte) (t cmToken, err error) {
	r := newReader(b, "connect request", cmPrivateMagic)
	if v := r.U8(); r.Err() == nil && v != protocolVersion {
		r.Fail("protocol version %d, want %d; upgrade the older side", v, protocolVersion)
	}
	copy(t[:], r.Take(len(t)))
	return t, r.Err()
}

// cmPayload encodes a control message as a SEND payload.
func cmPayload(imm uint32) []byte { return binary.LittleEndian.AppendUint32(nil, imm) }
