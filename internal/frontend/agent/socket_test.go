//go:build linux

package agent

import (
	"io"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestSocketReadEndsWithDataOrShutdown(t *testing.T) {
	for name, spin := range map[string]bool{"polling": true, "blocking": false} {
		t.Run(name, func(t *testing.T) {
			fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
			require.NoError(t, err)
			s := &socket{fd: fds[0], spin: spin}
			defer s.close()
			peer := &socket{fd: fds[1]}
			defer peer.close()

			want := make([]byte, 4<<20) // more than the socket holds, so that Read has to wait
			for i := range want {
				want[i] = byte(i % 251)
			}
			sent := make(chan error)
			go func() {
				err := peer.send(want, nil)
				s.shutdown()
				sent <- err
			}()
			got, err := io.ReadAll(s)
			require.NoError(t, err)
			require.NoError(t, <-sent)
			require.Equal(t, want, got)
		})
	}
}
