//go:build e2e

package mount

import (
	"fmt"
	"os/exec"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestStopDuringARestartSucceeds(t *testing.T) {
	ns := newNamespace(t)
	for _, readOnly := range []string{"--read-only", "--read-only=false"} {
		// The signal finds the old process leaving, the new one starting, or the new one connecting.
		for _, delay := range []time.Duration{0, time.Millisecond, 5 * time.Millisecond, 25 * time.Millisecond} {
			m := ns.mount(readOnly)
			require.NoError(t, m.cmd.Process.Signal(syscall.SIGHUP))
			time.Sleep(delay)
			require.Zero(t, m.stop(syscall.SIGTERM), "%s after %v", readOnly, delay)
		}
	}
}

func TestStopOfAMountThatCannotResume(t *testing.T) {
	testutil.Slow(t)
	ns := ownCluster(t, 1).namespace(t, kindsOfNamespace["replicated"])
	idle, awaited, writable := ns.mount("--read-only"), ns.mount("--read-only"), ns.mount()
	require.NoError(t, ns.cluster.admin(t).DropNamespace(t.Context(), ns.name))
	for _, m := range []*mounted{idle, awaited, writable} {
		require.NoError(t, syscall.Kill(m.server(), syscall.SIGKILL))
		m.awaitLog("failed to resume")
	}
	lookup := exec.Command("stat", awaited.path("file"))
	require.NoError(t, lookup.Start())
	testutil.Eventually(t, "the lookup waits for the mount", func() bool {
		return waitsForMount.MatchString(readFile(t, fmt.Sprintf("/proc/%d/wchan", lookup.Process.Pid)))
	})

	require.Zero(t, idle.stop(syscall.SIGTERM))
	require.Equal(t, 1, writable.stop(syscall.SIGTERM))
	require.Contains(t, writable.log(), "cannot tell whether writes were lost")
	require.Equal(t, 1, awaited.stop(syscall.SIGTERM))
	require.Error(t, lookup.Wait())
}
