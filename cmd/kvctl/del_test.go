package main

import (
	"bytes"
	"context"
	"net"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/servertest"
)

func TestDelInAnImmutableNamespace(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		sh.run("namespace create fixed --immutable")
		version := sh.run("-n fixed put k v")
		for _, args := range []string{"k", "k --if-version " + version, "--prefix k", "--all"} {
			err := sh.try("-n fixed del " + args).err
			require.ErrorContains(t, err, "cannot be changed or deleted", args)
			require.Equal(t, exitConflict, exitCode(err), args)
		}
	})
}

// An interruptingConn calls interrupt when a request with the given text is sent.
type interruptingConn struct {
	net.Conn
	text      string
	interrupt func()
}

func (c interruptingConn) Write(p []byte) (int, error) {
	if bytes.Contains(p, []byte(c.text)) {
		c.interrupt()
	}
	return c.Conn.Write(p)
}

func TestInterruptedDelCountsAtLeast(t *testing.T) {
	const prefix = "step-100/"
	withShell(t, func(t *testing.T, sh shell) {
		sh.run("put " + prefix + "model weights")
		ctx, interrupt := context.WithCancel(t.Context())
		defer interrupt()
		root := newRootWith(&settings{dialer: func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := servertest.Dial(ctx, addr)
			return interruptingConn{Conn: conn, text: prefix, interrupt: interrupt}, err
		}})
		var out strings.Builder
		root.SetOut(&out)
		root.SetErr(&out)
		root.SetArgs([]string{"--transport=grpc", "--endpoints=" + sh.endpoint, "del", "--prefix", prefix})
		require.Error(t, execute(ctx, root))
		require.Contains(t, out.String(), "deleted at least 0 keys")
		require.NotContains(t, sh.run("del --prefix "+prefix), "at least")
	})
}
