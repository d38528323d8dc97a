package harness

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/moby/sys/mountinfo"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/test/framework/daemon"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestAlternateReversesEveryOtherRound(t *testing.T) {
	var calls float64
	positions, err := Alternate(3, []string{"a", "b"}, func(string) (float64, error) {
		calls++
		return calls, nil
	})
	require.NoError(t, err)
	require.Equal(t, map[string][]float64{"a": {1, 4, 5}, "b": {2, 3, 6}}, positions)
}

func TestFailedScenarioKeepsOtherResults(t *testing.T) {
	failure := errors.New("injected")
	stopped := false
	bad := Scenario{Name: "bad", Run: func(_ context.Context, r *Run) error {
		r.Cleanup(func() { stopped = true })
		return failure
	}}
	good := Scenario{Name: "good", Run: func(_ context.Context, r *Run) error {
		require.True(t, stopped, "the servers of the failed scenario are still running")
		r.Add("epoch", KVD, "s", 0.9, 0.5, 0.7)
		return nil
	}}
	dir := t.TempDir()
	file := filepath.Join(t.TempDir(), "report.json")
	var out bytes.Buffer
	cmd := Command(&cobra.Command{}, bad, good)
	cmd.SetOut(&out)
	cmd.SetErr(t.Output())
	cmd.SetArgs([]string{"--dir", dir, "--json", file})
	require.ErrorIs(t, cmd.ExecuteContext(t.Context()), failure)

	require.Contains(t, out.String(), "0.5 to 0.9")
	encoded, err := os.ReadFile(file)
	require.NoError(t, err)
	var report Report
	require.NoError(t, json.Unmarshal(encoded, &report))
	want := &Result{Task: "epoch", System: KVD, Unit: "s", Rounds: []float64{0.9, 0.5, 0.7}}
	require.Equal(t, []*Result{want}, report.Results)
	left, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Empty(t, left)
}

func TestFlagsAreChecked(t *testing.T) {
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	CountVar(flags, new(int), "count", 1, "")
	SizeVar(flags, new(int64), "size", MiB, "")
	ChoicesVar(flags, new([]string), "choices", []string{"a", "b"}, "")
	for _, c := range []struct{ flag, valid, invalid string }{
		{flag: "count", valid: "2", invalid: "0"},
		{flag: "size", valid: "64MiB", invalid: "64"},
		{flag: "choices", valid: "b,a", invalid: "a,c"},
	} {
		t.Run(c.flag, func(t *testing.T) {
			require.NoError(t, flags.Set(c.flag, c.valid))
			require.Error(t, flags.Set(c.flag, c.invalid))
			require.Equal(t, c.valid, flags.Lookup(c.flag).Value.String())
		})
	}
}

func TestPercentile(t *testing.T) {
	xs := []float64{5, 1, 4, 2, 3}
	require.Equal(t, 3.0, Percentile(xs, 50))
	require.Equal(t, 5.0, Percentile(xs, 99))
	require.Equal(t, 1.0, Percentile(xs, 20))
	require.Equal(t, 2.0, Percentile(xs, 21))
	require.Zero(t, Percentile(nil, 50))
	require.Equal(t, []float64{5, 1, 4, 2, 3}, xs)
}

func TestProcess(t *testing.T) {
	sh, err := exec.LookPath("sh")
	require.NoError(t, err)
	dir := t.TempDir()

	p, err := daemon.Start((*exec.Cmd).Start, dir, "busy", sh, "-c", "while :; do :; done")
	require.NoError(t, err)
	require.Eventually(t, func() bool {
		cpu, ok := CPUTime([]int{p.PID()})
		return ok && cpu > 0
	}, 10*time.Second, 10*time.Millisecond)
	p.Stop()

	p, err = daemon.Start((*exec.Cmd).Start, dir, "dying", sh, "-c", "echo the port is taken; exit 3")
	require.NoError(t, err)
	refused := func(context.Context) error { return errors.New("refused") }
	err = daemon.WaitReady(t.Context(), "dying", []*daemon.Process{p}, refused)
	require.ErrorContains(t, err, "exit status 3")
	require.ErrorContains(t, err, "the port is taken")
	p.Stop()
}

func TestFilesystemOf(t *testing.T) {
	mounts := []*mountinfo.Info{
		{Mountpoint: "/", FSType: "ext4"},
		{Mountpoint: "/var/tmp", FSType: "tmpfs"},
		{Mountpoint: "/var", FSType: "xfs"},
	}
	require.Equal(t, "tmpfs", filesystemOf(mounts, "/var/tmp/x"))
	require.Equal(t, "xfs", filesystemOf(mounts, "/var/tmpfoo"))
	require.Equal(t, "ext4", filesystemOf(mounts, "/home"))
	require.Equal(t, "unknown", filesystemOf(nil, "/home"))
}
