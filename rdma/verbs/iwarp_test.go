//go:build rdmaguest

package verbs

import (
	"bytes"
	"hash/crc32"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/rdmatest"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// siw returns a provider for the test VM's Soft-iWARP device.
func siw() Provider {
	return Provider{Devices: []string{"siw*"}, AcceptTimeout: 5 * time.Second, RescanInterval: 200 * time.Millisecond}
}

func TestConformanceIWARP(t *testing.T) {
	before := ibv.Live()
	p := siw()
	p.RescanInterval = time.Minute // device rescans allocate, which would skew allocation counts
	f := factory(p, p)
	f.RefusalIsLoss = true // Soft-iWARP sometimes reports a rejected READ as a queue pair failure
	f.Connected = finishAccept
	rdmatest.Run(t, f)
	require.Equal(t, before, ibv.Live(), "leaked verbs objects")
}

func BenchmarkReadIWARP(b *testing.B) { rdmatest.Benchmark(b, factory(siw(), siw())) }

// Create enough queues to reach the mmap offset that Soft-iWARP rejects; see reserveInvalidOffset.
func TestIWARPManyQueues(t *testing.T) {
	p := newPair(t, siw(), siw(), 64<<10)
	for range 60 {
		c, _ := p.connect()
		require.NoError(t, p.read(c, make([]byte, 64), 0))
	}
}

// Short READs across a page boundary need a workaround on Soft-iWARP; see cmConnector.maxReadLen.
func TestIWARPShortReads(t *testing.T) {
	p := newPair(t, siw(), siw(), 64<<10)
	c, _ := p.connect()
	for _, n := range []int{1, 2, 5, 8, 24, 31, 32, 33, 63, 64, 65, 128} {
		for back := 1; back <= n; back += max(n/8, 1) {
			require.NoError(t, p.read(c, make([]byte, n), uint64(3*4096-back)), "%d bytes, %d before a page's end", n, back)
		}
	}
}

// On iWARP, the peer can write to any memory used as a READ destination. To protect the caller's
// memory, even READs into a registered buffer are copied through bounce blocks.
func TestIWARPSinks(t *testing.T) {
	p := newPair(t, siw(), siw(), 1<<20)
	s, err := p.rig.Initiator.(rdma.Allocator).AllocSink(300 << 10)
	require.NoError(t, err)
	defer func() { require.NoError(t, s.Free()) }()
	c, _ := p.connect()
	r := c.firstRail()
	_, direct := r.direct(s.Bytes())
	require.False(t, direct)
	require.NoError(t, p.read(c, s.Bytes()[1:200<<10], 77))
	other, _ := p.connect()
	require.NotSame(t, r.pd, other.firstRail().pd, "each connection must have its own protection domain")
}

// An attempted RDMA WRITE closes the connection and leaves the server's memory unchanged. The
// completion status varies by device.
func TestIWARPRefusesWrites(t *testing.T) {
	p := newPair(t, siw(), siw(), 64<<10)
	was := crc32.ChecksumIEEE(p.mem.Bytes())
	c, _ := p.connect()
	r := c.firstRail()
	m := c.regions.Get(pairRegion)
	own := r.post.bounce.idle[0]
	copy(own.buf, bytes.Repeat([]byte{0xee}, 64))
	r.post.Lock()
	err := r.qp.PostAttack(ibv.AttackWrite, ibv.ReadWR{
		ID:         r.post.nextID,
		LocalAddr:  addressOf(own.buf),
		Length:     64,
		LKey:       own.lkey,
		RemoteAddr: m.addr,
		RKey:       *r.keys.Get(pairRegion),
	})
	r.post.Unlock()
	require.NoError(t, err)
	select {
	case <-c.Done():
	case <-time.After(waitTimeout):
		t.Fatal("the connection survived a remote write")
	}
	require.ErrorIs(t, c.Err(), rdma.ErrConnLost)
	require.Equal(t, was, crc32.ChecksumIEEE(p.mem.Bytes()), "the region was changed")
}

// The client receives the target's reason for closing a connection.
func TestIWARPGoodbye(t *testing.T) {
	p := newPair(t, siw(), siw(), 64<<10)
	first, ep := p.connect()
	require.NoError(t, p.read(first, make([]byte, 64), 0))
	require.NoError(t, ep.Close())
	<-first.Done()
	require.ErrorIs(t, first.Err(), rdma.ErrRevoked)
	// The target also notices when the client closes.
	second, ep2 := p.connect()
	require.NoError(t, second.Close())
	<-ep2.Done()
}

// The client detects a destroyed queue pair without relying on a timeout.
func TestIWARPPeerDies(t *testing.T) {
	p := newPair(t, siw(), siw(), 64<<10)
	c, ep := p.connect()
	stop := p.load(c, 2)
	for _, r := range ep.(*endpoint).rails() {
		r.byeDone() // skip the bye message
		require.True(t, r.close())
	}
	<-c.Done()
	_, errs := stop()
	require.NotEmpty(t, errs)
	for _, err := range errs {
		require.ErrorIs(t, err, rdma.ErrConnLost)
	}
	require.ErrorIs(t, c.Err(), rdma.ErrConnLost)
	require.NoError(t, ep.Close())
}

// rawConnect sends a connect request with the given private data and returns the resulting event.
func rawConnect(t *testing.T, at netip.AddrPort, private []byte) ibv.CMEvent {
	t.Helper()
	var closers []func() error
	defer func() {
		for i := len(closers) - 1; i >= 0; i-- {
			require.NoError(t, closers[i]())
		}
	}()
	ctx, err := ibv.Open("siw0")
	require.NoError(t, err)
	closers = append(closers, ctx.Close)
	pd, err := ctx.NewPD()
	require.NoError(t, err)
	closers = append(closers, pd.Close)
	cq, err := ctx.NewCQ(ibv.CQConfig{Depth: 8})
	require.NoError(t, err)
	closers = append(closers, cq.Close)
	qp, err := pd.NewQP(ibv.QPConfig{SendCQ: cq, RecvCQ: cq, MaxSendWR: 4})
	require.NoError(t, err)
	closers = append(closers, qp.Close)
	require.NoError(t, qp.ToInit(ibv.InitParams{Port: 1}))
	ch, err := ibv.NewCMChannel()
	require.NoError(t, err)
	closers = append(closers, ch.Close)
	id, err := ch.NewID()
	require.NoError(t, err)
	closers = append(closers, id.Close)
	next := func() ibv.CMEvent {
		require.NoError(t, ch.SetDeadline(time.Now().Add(waitTimeout)))
		ev, err := ch.Next()
		require.NoError(t, err)
		return ev
	}
	require.NoError(t, id.ResolveAddr(netip.AddrPort{}, at, waitTimeout))
	require.Equal(t, ibv.CMAddrResolved, next().Type)
	require.NoError(t, id.ResolveRoute(waitTimeout))
	require.Equal(t, ibv.CMRouteResolved, next().Type)
	require.NoError(t, id.Connect(ibv.CMParams{QP: qp, PrivateData: private, InitiatorDepth: 1, ResponderResources: 1}))
	return next()
}

// Missing, reused, revoked and expired tokens are rejected without affecting existing connections.
func TestIWARPTokens(t *testing.T) {
	server := siw()
	server.AcceptTimeout = waitTimeout // so that connect tokens do not expire on a slow VM
	p := newPair(t, server, siw(), 64<<10)
	c, _ := p.connect()
	accept := func(p *pair) (cmAnswer, rdma.Endpoint) {
		d, err := p.rig.Initiator.Prepare(t.Context())
		require.NoError(t, err)
		defer d.Abort()
		b, ep, err := p.domain.Accept(t.Context(), rdma.Peer{Name: "test"}, d.Offer())
		require.NoError(t, err)
		a, err := decodeAnswer(b)
		require.NoError(t, err)
		port := a.ports[slices.IndexFunc(a.ports, portInfo.usable)]
		b, _, err = p.domain.Accept(t.Context(), rdma.Peer{Name: "test"}, railOffer{
			token:    a.token,
			serial:   1,
			deviceID: port.deviceID,
			port:     1,
			side:     side{mtu: ibv.MTU1024, depth: 1, extra: encodeCMOffer(nil)},
		}.encode())
		require.NoError(t, err)
		rail, err := decodeRailAnswer(b)
		require.NoError(t, err)
		ca, err := decodeCMAnswer(rail.extra)
		require.NoError(t, err)
		return ca, ep
	}
	good, ep := accept(p)
	at := good.at[0]
	wrongVersion := cmPrivate(good.token)
	wrongVersion[len(cmPrivateMagic)]++
	for name, private := range map[string][]byte{
		"nothing": nil, "another protocol": []byte("GET / HTTP/1.1"), "truncated": cmPrivate(good.token)[:12],
		"unknown token": cmPrivate(
			cmToken{1, 2, 3},
		), "zeros": make([]byte, ibv.MaxCMPrivateData), "another version": wrongVersion,
	} {
		require.Equal(t, ibv.CMRejected, rawConnect(t, at, private).Type, name)
	}
	require.Equal(t, ibv.CMEstablished, rawConnect(t, at, cmPrivate(good.token)).Type, "valid token")
	require.Equal(t, ibv.CMRejected, rawConnect(t, at, cmPrivate(good.token)).Type, "reused token")
	require.NoError(t, ep.Close())
	revoked, ep := accept(p)
	require.NoError(t, ep.Close())
	require.Equal(t, ibv.CMRejected, rawConnect(t, at, cmPrivate(revoked.token)).Type, "revoked")
	soon := newPair(t, siw(), siw(), 64<<10)
	expired, ep := accept(soon)
	<-ep.Done()
	require.Equal(t, ibv.CMRejected, rawConnect(t, expired.at[0], cmPrivate(expired.token)).Type, "expired")
	require.NoError(t, p.read(c, make([]byte, 64), 0))
}

// Reconnecting must not leak verbs objects.
func TestIWARPReconnects(t *testing.T) {
	p := newPair(t, siw(), siw(), 64<<10)
	c, _ := p.connect()
	before := ibv.Live()
	for i := range 100 {
		again, ep := p.connect()
		require.NoError(t, p.read(again, make([]byte, 4096), uint64(i)))
		if i%2 == 0 {
			require.NoError(t, again.Close())
		} else {
			require.NoError(t, ep.Close())
		}
		<-ep.Done()
		<-again.Done()
		require.NoError(t, again.Close())
	}
	testutil.Eventually(t, "everything is released", func() bool { return ibv.Live() == before })
	require.NoError(t, p.read(c, make([]byte, 64), 0))
}
