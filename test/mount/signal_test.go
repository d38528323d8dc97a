//go:build e2e

package mount

import (
	"fmt"
	"regexp"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// startCall starts a Python program that has opened a file, and makes a call on it once it is resumed.
func startCall(t *testing.T, m *mounted, call, name string) *job {
	j := startScript(t, "/", "interrupted.py", call, m.path(name))
	j.awaitLines(1)
	return j
}

// awaitBlocked waits until the job is inside a call to the mount. Such a wait ignores most signals.
func (j *job) awaitBlocked() {
	testutil.Eventually(j.t, "the job waits for the mount", func() bool {
		j.requireRunning()
		return waitsForMount.MatchString(readFile(j.t, fmt.Sprintf("/proc/%d/wchan", j.cmd.Process.Pid)))
	})
}

// waitsForMount matches the kernel's functions that wait for a reply or for a page.
var waitsForMount = regexp.MustCompile(`request_wait_answer|fuse|folio|page`)

func TestSIGINTInterruptsOnlyReads(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	for _, name := range []string{"read", "killed", "signals", "fault", "lookup", "listing", "close"} {
		b.Put(name+"/file", make([]byte, 8*mib))
		b.Put(name+"/file.other", nil)
	}
	snapshot := b.mount("", "--snapshot")
	writable := b.mount("", "--writable")
	killed := startCall(t, snapshot, "read", "killed/file")
	// The killed program leaves the read-ahead behind, for which its successor then waits.
	successor := startCall(t, snapshot, "read", "killed/file")
	readers := []*job{startCall(t, snapshot, "read", "read/file"), startCall(t, writable, "read", "read/file")}
	signaled := startCall(t, snapshot, "signals", "signals/file")
	others := []*job{startCall(t, snapshot, "fault", "fault/file")}
	for _, call := range []string{"lookup", "listing", "close"} {
		others = append(others, startCall(t, writable, call, call+"/file"))
	}
	outlastMaxAge()

	b.server.SetFaults(s3test.Faults{Failure: s3test.Stall})
	send := func(j *job, signals ...syscall.Signal) {
		j.resume()
		j.awaitBlocked()
		for _, s := range signals {
			require.NoError(t, j.cmd.Process.Signal(s))
		}
	}
	send(signaled, syscall.SIGURG, syscall.SIGCHLD, syscall.SIGTERM)
	for _, j := range others {
		send(j, syscall.SIGINT)
	}
	send(killed, syscall.SIGKILL)
	readers = append(readers, successor)
	for _, j := range readers {
		send(j, syscall.SIGINT)
	}
	for _, j := range readers {
		require.Equal(t, "interrupted", j.finish())
	}
	time.Sleep(2 * time.Second) // for the mount to fail the other calls, if it were going to
	signaled.requireRunning()
	for _, j := range others {
		j.requireRunning()
	}

	b.server.SetFaults(s3test.Faults{})
	require.Equal(t, "done", signaled.finish())
	for _, j := range others {
		require.Equal(t, "interrupted", j.finish(), "Python handles the signal once the call has returned")
	}
	require.Equal(t, "new", b.objects()["close/file"][:3])
	requireSame(t, string(make([]byte, 8*mib)), readFile(t, snapshot.path("read/file")))
}
