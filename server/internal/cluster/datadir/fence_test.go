package datadir

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// startChild starts a process that runs until it is killed.
func startChild(t *testing.T) (*os.Process, process) {
	cmd := exec.Command("cat")
	_, err := cmd.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
	p := currentProcess()
	p.PID = cmd.Process.Pid
	stat, err := readProcStat(p.PID)
	require.NoError(t, err)
	p.Start = stat.Starttime
	return cmd.Process, p
}

func TestFence(t *testing.T) {
	const delay, timeout = 300 * time.Millisecond, 2 * time.Second
	_, running := startChild(t)
	child, zombie := startChild(t)
	require.NoError(t, child.Kill())
	testutil.Eventually(t, "the child becomes a zombie", func() bool { return !zombie.alive() })
	reusedPID, otherMounts, otherPIDs := running, running, running
	reusedPID.Start++
	host := strings.Split(running.HostID, "/")
	otherMounts.HostID = host[0] + "/mnt:[1]/" + host[2]
	otherPIDs.HostID = host[0] + "/" + host[1] + "/pid:[1]"

	for name, tc := range map[string]struct {
		previous any
		wait     time.Duration
	}{
		"clean shutdown":        {nil, 0},
		"zombie":                {zombie, delay},
		"reused PID":            {reusedPID, delay},
		"other host":            {process{HostID: "other", Hostname: "other", PID: 1}, delay},
		"other PID namespace":   {otherPIDs, delay},
		"corrupt file":          {"corrupt", delay},
		"running":               {running, timeout},
		"other mount namespace": {otherMounts, timeout},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				d := openTemp(t)
				if tc.previous != nil {
					require.NoError(t, d.WriteJSON(ownerFile, tc.previous))
				}
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				var log bytes.Buffer
				start := time.Now()
				fenceErr := d.Fence(ctx, delay, slog.New(slog.NewTextHandler(&log, nil)))
				require.Equal(t, tc.wait, time.Since(start))
				require.Equal(t, tc.wait > 0, log.Len() > 0, "every wait is logged")

				var owner process
				_, err := d.ReadJSON(ownerFile, &owner)
				require.NoError(t, err)
				require.NoError(t, d.MarkClean())
				if tc.wait == timeout {
					require.ErrorIs(t, fenceErr, context.DeadlineExceeded)
					require.Regexp(t, fmt.Sprintf("pid=%d .*remaining=2s", running.PID), log.String())
					require.Equal(t, tc.previous, owner)
					require.FileExists(t, filepath.Join(d.Path(), ownerFile), "the next start must wait too")
					return
				}
				require.NoError(t, fenceErr)
				require.Equal(t, currentProcess(), owner)
				require.NoFileExists(t, filepath.Join(d.Path(), ownerFile))
			})
		})
	}
	t.Run("process never exits", func(t *testing.T) {
		testutil.Bubble(t, func(t *testing.T) {
			d := openTemp(t)
			require.NoError(t, d.WriteJSON(ownerFile, running))
			require.ErrorIs(t, d.Fence(t.Context(), delay, slog.New(slog.DiscardHandler)), ErrLocked)
		})
	})
}
