//go:build !race

package rawconn

import (
	"io"
	"testing"

	"github.com/stretchr/testify/require"
)

// A countingPool reports each buffer that is put back.
type countingPool struct {
	taken    int
	returned chan struct{}
}

func (p *countingPool) Get(size int) *[]byte {
	p.taken++
	buf := make([]byte, size)
	return &buf
}

func (p *countingPool) Put(*[]byte) {
	p.taken--
	select {
	case p.returned <- struct{}{}:
	default:
	}
}

func TestReadOnReadyWaitsWithoutBuffer(t *testing.T) {
	client, server := connect(t)
	c := Wrap(client).(*conn)
	pool := &countingPool{returned: make(chan struct{}, 1)}
	go func() {
		<-pool.returned
		_, _ = server.Write([]byte("x"))
		_ = server.CloseWrite()
	}()

	buf, n, err := c.ReadOnReady(16, pool)
	require.NoError(t, err)
	require.Equal(t, "x", string((*buf)[:n]))
	require.Equal(t, 1, pool.taken)

	buf, _, err = c.ReadOnReady(16, pool)
	require.ErrorIs(t, err, io.EOF)
	require.Nil(t, buf)
	require.Equal(t, 1, pool.taken)
}
