package tcp

import (
	"context"
	"math/rand/v2"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const waitTimeout = testutil.WaitTimeout

// rig is a target that exposes region 1, and a connection to it.
type rig struct {
	tb     testing.TB
	target *target
	domain *domain
	in     *initiator
	memory *rdma.Memory
	attr   []byte
	conn   *conn
	ep     rdma.Endpoint
}

// newRig registers random data of the given size as region 1 and connects.
func newRig(tb testing.TB, p Provider, size uint64) *rig {
	tb.Helper()
	r := newUnconnected(tb, p, size)
	r.conn, r.ep = r.connect()
	return r
}

func newUnconnected(tb testing.TB, p Provider, size uint64) *rig {
	tb.Helper()
	r := &rig{tb: tb}
	t, err := p.NewTarget(rdma.TargetConfig{NodeID: 7, BootID: 0xb007})
	require.NoError(tb, err)
	r.target = t.(*target)
	in, err := p.NewInitiator(rdma.InitiatorConfig{ConnectTimeout: waitTimeout})
	require.NoError(tb, err)
	r.in = in.(*initiator)
	d, err := t.NewDomain("test")
	require.NoError(tb, err)
	r.domain = d.(*domain)
	r.memory, err = rdma.AllocMemory("kvd-tcp-test", size, rdma.MemoryOptions{})
	require.NoError(tb, err)
	rnd := rand.New(rand.NewPCG(1, 2))
	for i := range r.memory.Bytes() {
		r.memory.Bytes()[i] = byte(rnd.Uint32())
	}
	r.attr, err = d.Register(1, r.memory)
	require.NoError(tb, err)
	tb.Cleanup(func() {
		require.NoError(tb, in.Close())
		require.NoError(tb, t.Close())
		require.NoError(tb, r.memory.Free())
	})
	return r
}

// connect opens another connection and adds region 1 to it.
func (r *rig) connect() (*conn, rdma.Endpoint) {
	r.tb.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	d, err := r.in.Prepare(ctx)
	require.NoError(r.tb, err)
	answer, ep, err := r.domain.Accept(ctx, rdma.Peer{Name: r.tb.Name()}, d.Offer())
	require.NoError(r.tb, err)
	c, err := d.Connect(ctx, answer)
	require.NoError(r.tb, err)
	require.NoError(r.tb, c.AddRegion(1, r.memory.Size(), r.attr))
	return c.(*conn), ep
}

// connectSocket returns a plain socket that has completed the handshake.
func (r *rig) connectSocket() (*net.TCPConn, rdma.Endpoint) {
	r.tb.Helper()
	d := &dial{in: r.in}
	encoded, ep, err := r.domain.Accept(r.tb.Context(), rdma.Peer{Name: r.tb.Name()}, d.Offer())
	require.NoError(r.tb, err)
	a, err := decodeAnswer(encoded)
	require.NoError(r.tb, err)
	nc, err := net.Dial("tcp", a.addrs[0])
	require.NoError(r.tb, err)
	sock := nc.(*net.TCPConn)
	_, _, err = d.exchange(sock, a.addrs[0], a)
	require.NoError(r.tb, err)
	return sock, ep
}

func newBatch(reads ...rdma.Read) *rdma.Batch {
	b := &rdma.Batch{Reads: reads}
	b.Reset()
	return b
}

// await waits for a batch that must complete.
func await(tb testing.TB, b *rdma.Batch) error {
	tb.Helper()
	require.True(tb, b.Wait(context.Background(), waitTimeout), "batch not complete after %v", waitTimeout)
	return b.Err()
}

// scaled reduces an iteration count under -short.
func scaled(n int) int {
	if testing.Short() {
		return n / 5
	}
	return n
}
