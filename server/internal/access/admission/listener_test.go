package admission

import (
	"io"
	"log/slog"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestReserveDescriptors(t *testing.T) {
	for _, limit := range []uintptr{0, 1 << 20} {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		accepted := make(chan net.Conn, 1)
		go func() {
			defer close(accepted)
			if c, err := (limitListener{l, limit, slog.New(slog.DiscardHandler)}).Accept(); err == nil {
				accepted <- c
			}
		}()
		c, err := net.Dial("tcp", l.Addr().String())
		require.NoError(t, err)
		if limit == 0 {
			_, err = c.Read(make([]byte, 1))
			require.ErrorIs(t, err, io.EOF)
			require.NoError(t, l.Close())
			require.Nil(t, <-accepted)
		} else {
			require.NoError(t, (<-accepted).Close())
			require.NoError(t, l.Close())
		}
		require.NoError(t, c.Close())
	}
}
