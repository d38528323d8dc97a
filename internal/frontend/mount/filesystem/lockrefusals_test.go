package filesystem

import (
	"os"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestRefusedLockFailsTheNextAttemptToOpenItsFile(t *testing.T) {
	const asFilelock = os.O_RDWR | os.O_CREATE | os.O_TRUNC
	b := startBucket(t)
	b.server.SetFaults(s3test.Faults{IgnoreConditions: true})
	b.Put("data", []byte("contents"))
	m := b.direct().mount()
	for _, name := range []string{"lock", "data"} {
		f := m.openLockFile(name)
		require.ErrorIs(t, f.tryFlock(writeLock), syscall.ENOLCK)
		require.NoError(t, f.close())
	}
	require.NoError(t, m.mustOpen("data", asFilelock).close(), "a file with contents is no lock file")
	require.NoError(t, m.mustOpen("lock", updating).close())
	require.NoError(t, m.mustOpen("lock", os.O_WRONLY|os.O_TRUNC).close())

	_, err := m.open("lock", asFilelock)
	require.ErrorIs(t, err, syscall.ENOLCK)
	require.NoError(t, m.mustOpen("lock", asFilelock).close(), "the refusal is repeated only once")
	m.requireNothingOpen()
}
