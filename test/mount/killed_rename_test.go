//go:build e2e

package mount

import (
	"fmt"
	"maps"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// checkpointIn returns the keys and contents of the checkpoint that killRename writes, if it is in dir.
func checkpointIn(dir string) map[string]string {
	files := map[string]string{dir + "/.metadata": "complete"}
	for i := range 10 {
		files[fmt.Sprint(dir, "/shard-", i)] = "weights"
	}
	return files
}

// killRename writes a checkpoint to old/, begins to rename that to new/, and kills the caller. The rename
// cannot copy the marker until the test clears the bucket's faults.
func killRename(t *testing.T, args ...string) (*bucket, *mounted) {
	b := newBucket(t)
	m := b.mount("", append(args, "--writable", "--max-age=1h")...)
	shell(t, m.dir, "mkdir old; for i in {0..9}; do printf weights >old/shard-$i; done; printf complete >old/.metadata")
	b.server.SetFaults(s3test.Faults{Failure: s3test.Unavailable, Suffix: "new/.metadata"})
	mv := startJob(t, "/", "mv", m.path("old"), m.path("new"))
	testutil.Eventually(t, "the rename waits", func() bool { return b.server.Counts().Failed > 0 })
	require.NoError(t, mv.cmd.Process.Kill())
	testutil.Eventually(t, "the killed job ends", mv.hasExited)
	return b, m
}

func TestProgramsFindAKilledRenameFinished(t *testing.T) {
	testutil.Slow(t)
	withLog := checkpointIn("new")
	maps.Copy(withLog, map[string]string{"new/shard-0": "edited", "old/log": "again"})
	for _, tc := range []struct {
		name, script string
		want         map[string]string
	}{
		{name: "list", script: `test "$(ls)" = new`, want: checkpointIn("new")},
		{name: "rename the target", script: "mv new best; cat best/*", want: checkpointIn("best")},
		{name: "rename the source", script: "! mv old best", want: checkpointIn("new")},
		{name: "remove the source", script: "rm -rf old", want: checkpointIn("new")},
		{name: "remove the target", script: "rm -r new", want: map[string]string{}},
		{name: "write", script: "mkdir -p old; printf again >old/log; printf edited >new/shard-0", want: withLog},
	} {
		t.Run(tc.name, func(t *testing.T) {
			b, m := killRename(t)
			job := startJob(t, m.dir, "bash", "-ec", tc.script)
			time.Sleep(300 * time.Millisecond) // lets the job get as far as it can
			b.server.SetFaults(s3test.Faults{})
			job.finish()
			require.Equal(t, tc.want, b.objects())
		})
	}
}

func TestUnmountWaitsForAKilledRename(t *testing.T) {
	testutil.Slow(t)
	b, m := killRename(t)
	b.failFor(2*time.Second, s3test.Faults{Failure: s3test.Unavailable, Suffix: "new/.metadata"})
	runLocal(t, kvdBin, "unmount", m.dir)
	require.Equal(t, checkpointIn("new"), b.objects())
}

func TestMountThatStopsDuringAKilledRenameSaysHowToFinishIt(t *testing.T) {
	testutil.Slow(t)
	_, m := killRename(t, "--stop-timeout=100ms")
	require.NotZero(t, m.stop(syscall.SIGTERM))
	require.Contains(t, m.log(), "mv --prefix -- old/ new/")
}
