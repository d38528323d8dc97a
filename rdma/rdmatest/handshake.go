package rdmatest

import (
	"bytes"
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
)

// within fails the test if fn hangs.
func within(t *testing.T, what string, fn func()) {
	t.Helper()
	done := make(chan struct{})
	go func() {
		defer close(done)
		fn()
	}()
	awaitDone(t, what, done)
}

func (s *env) prepare(d rdma.Domain) rdma.Dial {
	s.tb.Helper()
	dial, err := s.rig.Initiator.Prepare(context.Background())
	require.NoError(s.tb, err, "prepare")
	return bind(dial, d)
}

// accept performs a handshake up to the target's answer.
func (s *env) accept(d rdma.Domain) (rdma.Dial, []byte, rdma.Endpoint) {
	s.tb.Helper()
	dial := s.prepare(d)
	answer, ep, err := d.Accept(context.Background(), peer(), dial.Offer())
	require.NoError(s.tb, err, "accept")
	return dial, answer, ep
}

// mangled derives invalid messages from a valid one: empty messages, every prefix of it, random
// bytes, and a copy with the first byte changed.
func mangled(t *testing.T, good []byte) [][]byte {
	rnd := seeded(t)
	out := [][]byte{nil, {}, []byte("GET / HTTP/1.1\r\n\r\n")}
	for n := range len(good) {
		out = append(out, bytes.Clone(good[:n]))
	}
	for i := range 50 {
		b := make([]byte, max(len(good), 1)+i%2*rnd.IntN(300))
		for j := range b {
			b[j] = byte(rnd.Uint32())
		}
		out = append(out, b)
	}
	if len(good) > 0 {
		flipped := bytes.Clone(good)
		flipped[0] ^= 0x80
		out = append(out, flipped)
	}
	return out
}

func testBadOffers(t *testing.T, f Factory) {
	s := newEnv(t, f)
	d := s.domain("d")
	dial := s.prepare(d)
	offer := bytes.Clone(dial.Offer())
	dial.Abort()
	if len(offer) == 0 {
		t.Fatal("the offer is empty; it must identify the protocol and version")
	}
	for _, bad := range mangled(t, offer) {
		within(t, "Accept of a bad offer", func() {
			_, ep, err := d.Accept(context.Background(), peer(), bad)
			if err == nil {
				t.Errorf("Accept succeeded with the invalid offer %x (the valid offer is %x)", bad, offer)
				_ = ep.Close()
			} else if !isAny(err, handshakeErrors) {
				t.Errorf("Accept of offer %x: got %q, want one of %v", bad, err, handshakeErrors)
			}
		})
	}
	s.noConnections()
}

func testBadAnswers(t *testing.T, f Factory) {
	s := newEnv(t, f)
	d := s.domain("d")
	dial, answer, ep := s.accept(d)
	dial.Abort()
	_ = ep.Close()
	bad := mangled(t, answer)
	if f.ForgeAnswers != nil {
		bad = append(bad, f.ForgeAnswers(bytes.Clone(answer))...)
	}
	for _, b := range bad {
		s.mustReject(t, d, "bad answer", b)
	}
	s.mustReject(t, d, "answer whose endpoint is closed", answer)
	s.noConnections()
	m := s.memory(7, 4096)
	attr := s.register(d, 7, m)
	l := s.connect(d)
	l.addRegion(7, m, attr)
	l.mustRead(7, 7, 0, 64)
}

// mustReject checks that Connect rejects the given handshake answer.
func (s *env) mustReject(t *testing.T, d rdma.Domain, what string, answer []byte) {
	t.Helper()
	mustNotConnect(t, what, s.prepare(d), answer, handshakeErrors...)
}

// mustNotConnect checks that Connect fails with one of the given errors.
func mustNotConnect(t *testing.T, what string, dial rdma.Dial, answer []byte, classes ...error) {
	t.Helper()
	within(t, what, func() {
		ctx, cancel := context.WithTimeout(context.Background(), waitTimeout/2)
		defer cancel()
		conn, err := dial.Connect(ctx, answer)
		if err == nil {
			t.Errorf("%s %x: Connect succeeded, want an error", what, answer)
			_ = conn.Close()
		} else if !isAny(err, classes) {
			t.Errorf("%s %x: got %q, want one of %v", what, answer, err, classes)
		}
	})
}

func testAnswerFromClosedTarget(t *testing.T, f Factory) {
	gone := newEnv(t, f)
	d := gone.domain("d")
	dial, answer, _ := gone.accept(d)
	dial.Abort()
	require.NoError(t, gone.rig.Target.Close(), "target close")
	s := newEnv(t, f)
	mustNotConnect(t, "answer from a closed target", s.prepare(d), answer, append(handshakeErrors, rdma.ErrConnLost)...)
}

// testAnswerReplayed checks that a handshake answer is valid only once, even after its connection
// ends.
func testAnswerReplayed(t *testing.T, f Factory) {
	s := newEnv(t, f)
	d := s.domain("d")
	m := s.memory(7, 4096)
	attr := s.register(d, 7, m)
	dial, answer, ep := s.accept(d)
	answer = bytes.Clone(answer)
	conn, err := dial.Connect(context.Background(), answer)
	require.NoError(t, err, "connect")
	l := &connPair{env: s, conn: conn, ep: ep}
	l.addRegion(7, m, attr)
	s.mustReject(t, d, "replayed answer", answer)
	l.mustRead(7, 7, 0, 64)
	if got := s.rig.Target.Stats().Connections; got > 1 {
		t.Fatalf("Stats().Connections is %d after a replayed answer was rejected, want 1", got)
	}
	l.disconnect()
	s.noConnections()
	s.mustReject(t, d, "answer replayed after its connection ended", answer)
}

func testDialNeverCompleted(t *testing.T, f Factory) {
	s := newEnv(t, f)
	d := s.domain("d")
	dial, answer, ep := s.accept(d)
	awaitDone(t, "endpoint whose client never connected", ep.Done())
	s.noConnections()
	mustNotConnect(t, "answer after the accept timeout", dial, answer, handshakeErrors...)
	require.NoError(t, ep.Close(), "close of an endpoint that ended by itself")
}

func testDialAborted(t *testing.T, f Factory) {
	s := newEnv(t, f)
	d := s.domain("d")
	s.prepare(d).Abort()
	dial, _, ep := s.accept(d)
	dial.Abort()
	require.NoError(t, ep.Close(), "endpoint close")
	awaitDone(t, "endpoint of an aborted dial", ep.Done())
	s.noConnections()
}

// testConnectCanceled checks that Connect fails without leaks if its context is already canceled.
func testConnectCanceled(t *testing.T, f Factory) {
	s := newEnv(t, f)
	d := s.domain("d")
	dial, answer, ep := s.accept(d)
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	within(t, "connect with a canceled context", func() {
		conn, err := dial.Connect(ctx, answer)
		if err == nil {
			t.Error("connect with a canceled context: succeeded")
			_ = conn.Close()
		} else if !errors.Is(err, context.Canceled) && !errors.Is(err, rdma.ErrTimeout) {
			t.Errorf("connect with a canceled context: got %q, want context.Canceled or ErrTimeout", err)
		}
	})
	awaitDone(t, "endpoint of a canceled connect", ep.Done())
	s.noConnections()
}
