package rdmatest

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// env holds the target and initiator under test and the memory allocated for the test.
type env struct {
	tb  testing.TB
	f   Factory
	rig Rig
	mem []*rdma.Memory

	closed bool
}

func newEnv(tb testing.TB, f Factory) *env {
	tb.Helper()
	s := &env{tb: tb, f: f, rig: f.New(tb)}
	tb.Cleanup(s.close)
	return s
}

// close closes the initiator and the target. It frees the memory last, after the target has
// deregistered it.
func (s *env) close() {
	if s.closed {
		return
	}
	s.closed = true
	if err := s.rig.Initiator.Close(); err != nil {
		s.tb.Errorf("close initiator: %v", err)
	}
	if err := s.rig.Target.Close(); err != nil {
		s.tb.Errorf("close target: %v", err)
	}
	for _, m := range s.mem {
		if err := m.Free(); err != nil {
			s.tb.Errorf("free %s: %v", m.Name(), err)
		}
	}
}

func (s *env) domain(name string) rdma.Domain {
	s.tb.Helper()
	d, err := s.rig.Target.NewDomain(name)
	require.NoError(s.tb, err, "new domain %s", name)
	return d
}

// memory allocates at least the given number of bytes and fills them with the test pattern selected
// by salt.
func (s *env) memory(salt uint64, size int) *rdma.Memory {
	s.tb.Helper()
	m, err := rdma.AllocMemory(fmt.Sprintf("rdmatest-%d", salt), uint64(size), rdma.MemoryOptions{Shareable: true})
	require.NoError(s.tb, err, "allocate %d bytes", size)
	s.mem = append(s.mem, m)
	fill(m.Bytes(), salt)
	return m
}

func (s *env) register(d rdma.Domain, id rdma.RegionID, m *rdma.Memory) []byte {
	s.tb.Helper()
	attr, err := d.Register(id, m)
	require.NoError(s.tb, err, "register region %d", id)
	return attr
}

// connPair is one connection with both of its ends.
type connPair struct {
	*env
	conn rdma.Conn
	ep   rdma.Endpoint
}

func (s *env) connect(d rdma.Domain) *connPair {
	s.tb.Helper()
	l, err := s.tryConnect(d)
	require.NoError(s.tb, err, "connect")
	return l
}

func (s *env) tryConnect(d rdma.Domain) (*connPair, error) {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	dial, err := s.rig.Initiator.Prepare(ctx)
	if err != nil {
		return nil, fmt.Errorf("prepare: %w", err)
	}
	bind(dial, d)
	answer, ep, err := d.Accept(ctx, peer(), dial.Offer())
	if err != nil {
		dial.Abort()
		return nil, fmt.Errorf("accept: %w", err)
	}
	conn, err := dial.Connect(ctx, answer)
	if err != nil {
		return nil, fmt.Errorf("connect: %w", errors.Join(err, ep.Close()))
	}
	if s.f.Connected != nil {
		s.f.Connected(conn, ep)
	}
	return &connPair{env: s, conn: conn, ep: ep}, nil
}

// bind gives a dial that needs one a control channel to d.
func bind(dial rdma.Dial, d rdma.Domain) rdma.Dial {
	if binder, ok := dial.(rdma.Binder); ok {
		binder.Bind(rdma.Remote{Accept: func(ctx context.Context, offer []byte) ([]byte, error) {
			answer, _, err := d.Accept(ctx, peer(), offer)
			return answer, err
		}})
	}
	return dial
}

func peer() rdma.Peer { return rdma.Peer{Name: "rdmatest", Session: "s1"} }

func (l *connPair) addRegion(id rdma.RegionID, m *rdma.Memory, attr []byte) {
	l.tb.Helper()
	if err := l.conn.AddRegion(id, m.Size(), attr); err != nil {
		l.tb.Fatalf("add region %d: %v", id, err)
	}
}

// fixture is a connection to a domain with one region. The region has ID 7 and is filled by the
// pattern function with salt 7.
type fixture struct {
	*connPair
	d    rdma.Domain
	m    *rdma.Memory
	attr []byte
}

func newFixture(tb testing.TB, f Factory, size int) *fixture {
	tb.Helper()
	s := newEnv(tb, f)
	d := s.domain("d")
	m := s.memory(7, size)
	attr := s.register(d, 7, m)
	st := &fixture{d: d, m: m, attr: attr}
	st.connPair = s.connect(d)
	st.addRegion(7, m, attr)
	return st
}

// another opens another connection to the same region.
func (s *fixture) another() *connPair {
	s.tb.Helper()
	l := s.env.connect(s.d)
	l.addRegion(7, s.m, s.attr)
	return l
}

// read performs one READ.
func (l *connPair) read(id rdma.RegionID, offset uint64, n int) ([]byte, error) {
	l.tb.Helper()
	b := newBatch(rdma.Read{Region: id, Offset: offset, Dst: make([]byte, n)})
	err := l.run(b)
	return b.Reads[0].Dst, err
}

func newBatch(reads ...rdma.Read) *rdma.Batch {
	b := &rdma.Batch{Reads: reads}
	b.Reset()
	return b
}

// run posts b and waits for it. It then writes to each Dst so that the race detector catches a
// provider that still uses the buffer.
func (l *connPair) run(b *rdma.Batch) error {
	l.tb.Helper()
	l.conn.Post(b)
	if l.conn.Synchronous() && !b.Completed() {
		l.tb.Errorf("synchronous connection: Post returned with the batch outstanding")
	}
	await(l.tb, b)
	for i := range b.Reads {
		if d := b.Reads[i].Dst; len(d) > 0 {
			d[0] ^= 0xff
			d[0] ^= 0xff
		}
	}
	return b.Err()
}

func await(tb testing.TB, b *rdma.Batch) {
	tb.Helper()
	if !b.Wait(context.Background(), waitTimeout) {
		tb.Fatalf("batch of %d READs not complete after %v", len(b.Reads), waitTimeout)
	}
	if !b.Completed() {
		tb.Fatal("Wait returned true but Completed returned false")
	}
}

// mustRead performs a READ and compares the data with the test pattern selected by salt.
func (l *connPair) mustRead(id rdma.RegionID, salt, offset uint64, n int) {
	l.tb.Helper()
	got, err := l.read(id, offset, n)
	require.NoError(l.tb, err, "READ region %d [%d,+%d)", id, offset, n)
	mustMatch(l.tb, got, salt, offset)
}

func mustMatch(tb testing.TB, got []byte, salt, offset uint64) {
	tb.Helper()
	want := make([]byte, len(got))
	for i := range want {
		want[i] = pattern(salt, offset+uint64(i))
	}
	if !bytes.Equal(got, want) {
		i := 0
		for got[i] == want[i] {
			i++
		}
		tb.Fatalf("READ [%d,+%d): byte %d is %#x, want %#x", offset, len(got), i, got[i], want[i])
	}
}

// pattern returns the expected byte at offset. The sequence does not repeat within a region, so a
// READ at the wrong offset is detected.
func pattern(salt, offset uint64) byte {
	return byte(word(salt, offset/8) >> (8 * (offset % 8)))
}

func word(salt, i uint64) uint64 {
	x := (salt<<40 + i + 1) * 0x9e3779b97f4a7c15
	x ^= x >> 29
	x *= 0xbf58476d1ce4e5b9
	return x ^ x>>32
}

func fill(b []byte, salt uint64) {
	for i := 0; i+8 <= len(b); i += 8 {
		binary.LittleEndian.PutUint64(b[i:], word(salt, uint64(i/8)))
	}
}

// mustFail checks that err wraps one of the given errors.
func mustFail(tb testing.TB, what string, err error, classes ...error) {
	tb.Helper()
	if err == nil {
		tb.Fatalf("%s: succeeded, want one of %v", what, classes)
	}
	if !isAny(err, classes) {
		tb.Fatalf("%s: got %q, want one of %v", what, err, classes)
	}
}

// disconnectErrors are the errors allowed after the peer closes a connection.
var disconnectErrors = []error{rdma.ErrRevoked, rdma.ErrConnLost}

// handshakeErrors are the errors allowed for a rejected handshake.
var handshakeErrors = []error{rdma.ErrHandshake, rdma.ErrRevoked}

func awaitDone(tb testing.TB, what string, done <-chan struct{}) {
	tb.Helper()
	t := time.NewTimer(waitTimeout)
	defer t.Stop()
	select {
	case <-done:
	case <-t.C:
		tb.Fatalf("%s: Done channel is still open after %v", what, waitTimeout)
	}
}

func isDone(done <-chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}

func (s *env) noConnections() {
	s.tb.Helper()
	stats := s.rig.Target.Stats
	testutil.Eventually(s.tb, "no connection left in Stats", func() bool { return stats().Connections == 0 })
}

func seeded(tb testing.TB) *rand.Rand {
	return rand.New(rand.NewPCG(testutil.Seed(tb), 0))
}

// scaled reduces an iteration count under -short and -race.
func scaled(n int) int {
	if testutil.Race || testing.Short() {
		return n / 5
	}
	return n
}
