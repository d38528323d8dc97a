//go:build linux

package shm

import (
	"math"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
)

func TestLend(t *testing.T) {
	s := newPair(t, &Provider{})
	c, ep := s.connectEndpoint()
	got := make([]byte, 4)
	require.ErrorIs(t, ep.ReadLent(got, 0), rdma.ErrAccess)

	m := s.alloc(8192)
	for _, want := range []string{"once", "more"} {
		require.NoError(t, c.Lend(t.Context(), m))
		copy(m.Bytes()[4094:], want)
		require.NoError(t, ep.ReadLent(got, 4094))
		require.Equal(t, want, string(got))
	}
	require.ErrorIs(t, ep.ReadLent(got, m.Size()-1), rdma.ErrAccess)
	require.ErrorIs(t, ep.ReadLent(got, math.MaxUint64), rdma.ErrAccess)

	require.NoError(t, c.Close())
	awaitDone(t, "endpoint", ep.Done())
	require.ErrorIs(t, ep.ReadLent(got, 0), rdma.ErrAccess)
}

func TestOnlyMemoryCanBeLent(t *testing.T) {
	c, ep := newPair(t, &Provider{}).connectEndpoint()
	r, w, err := os.Pipe()
	require.NoError(t, err)
	defer r.Close()
	defer w.Close()
	require.NoError(t, sendNow(c.sock, []byte{msgLend}, int(r.Fd())))
	awaitDone(t, "endpoint", ep.Done())
	require.ErrorIs(t, ep.ReadLent(make([]byte, 1), 0), rdma.ErrAccess)
}
