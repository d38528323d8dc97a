//go:build e2e

package mount

import (
	"bufio"
	"io"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// startUnmount runs kvd unmount until it reports its progress, and returns the rest of its output.
func startUnmount(t *testing.T, dir string) (*exec.Cmd, io.Reader) {
	cmd := kvdCommand("unmount", dir)
	stderr, err := cmd.StderrPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	output := bufio.NewReader(stderr)
	line, err := output.ReadString('\n')
	require.NoError(t, err)
	require.Contains(t, line, "waiting for uploads")
	return cmd, output
}

func TestUnmountWaitsForItsUploads(t *testing.T) {
	testutil.Slow(t)
	m := newTeam(t)
	// save writes a file that the bucket does not accept yet.
	save := func(t *testing.T, directory string) *mounted {
		job := m.mountJob(directory)
		final := job.create("final.pt", "weights")
		m.store.SetFaults(s3test.Faults{Failure: s3test.Unavailable, Suffix: ".pt"})
		t.Cleanup(func() {
			m.store.SetFaults(s3test.Faults{})
			m.succeeds("kvctl flush " + guideURL)
		})
		require.Contains(t, m.fails("kvd unmount "+job.dir), "fuser", "the file is still open")
		require.NoError(t, final.Close())
		return job
	}
	for name, restart := range map[string]func(*mounted){"saved": func(*mounted) {}, "restarted": (*mounted).crash} {
		t.Run(name, func(t *testing.T) {
			bystander := m.mountJob(name)
			job := save(t, name)
			restart(job)
			m.succeeds("kvd unmount " + bystander.dir) // which wrote nothing
			unmount, _ := startUnmount(t, job.dir)
			m.store.SetFaults(s3test.Faults{})
			require.NoError(t, unmount.Wait())
			require.Equal(t, "weights", string(m.bucket.Contents("runs/"+name+"/final.pt")))
			require.False(t, isMounted(t, job.dir))
		})
	}
	t.Run("interrupted", func(t *testing.T) {
		job := save(t, "interrupted")
		unmount, output := startUnmount(t, job.dir)
		require.NoError(t, unmount.Process.Signal(os.Interrupt))
		text, err := io.ReadAll(output)
		require.NoError(t, err)
		require.Contains(t, string(text), "the cluster keeps uploading")
		require.Error(t, unmount.Wait())
		require.False(t, isMounted(t, job.dir))
	})
	t.Run("opted out", func(t *testing.T) {
		m.succeeds("KVD_WAIT_FOR_UPLOADS=0 kvd unmount " + save(t, "opted-out").dir)
	})
	t.Run("failed", func(t *testing.T) {
		job := m.mountJob("failed")
		m.store.SetFaults(s3test.Faults{ReadOnly: true})
		writeFile(t, job.path("final.pt"), "weights")
		require.Contains(t, m.fails("kvd unmount "+job.dir), "final.pt")
		require.False(t, isMounted(t, job.dir))
	})
}
