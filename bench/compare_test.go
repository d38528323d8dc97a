package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"math"
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestScheduleAlternates(t *testing.T) {
	require.Equal(t, []int{0, 1, 2, 2, 1, 0, 0, 1, 2}, schedule(3, 3))
}

func TestRatioUsesFastestBaselineOfSameRound(t *testing.T) {
	rates := func(keys ...float64) *subject {
		s := &subject{}
		for _, n := range keys {
			s.samples = append(s.samples, sample{Keys: n, Elapsed: time.Second})
		}
		return s
	}
	// The machine slows down threefold each round, which must not affect the ratio.
	subjects := []*subject{rates(900, 300, 100), rates(90, 30, 10), rates(450, 150, 100)}
	require.Equal(t, result{Value: 2, Unit: "of x", Range: []float64{1, 2}},
		ratioSpec{baseline: "x", baselines: []int{1, 2}}.evaluate(subjects))
	require.Equal(t, 10.0, ratioSpec{baselines: []int{1}}.evaluate(subjects).Value)
	require.Equal(t, 2.5, median([]float64{4, 1, 3, 2}))
}

func TestFailedComparisonKeepsOtherResults(t *testing.T) {
	w := smallLoad(opGet)
	w.System, w.Processes = "fake", 2
	unsupported := w
	unsupported.Op = opGetLoop
	r := &benchRun{dir: t.TempDir(), logf: t.Logf, report: &runReport{Settings: map[string]string{}}}
	require.NoError(t, (&testbed{benchRun: r, rounds: 1}).run(t.Context(), []comparison{
		{name: "bad", workloads: []workload{unsupported}},
		{name: "good", workloads: []workload{w}},
	}))
	require.Len(t, r.report.Failures, 1)
	require.Contains(t, r.report.Failures[0], "bad: fake get-loop")
	require.Len(t, r.report.Rows, 1)
	require.Equal(t, []any{"fake get", "2 × 4"}, r.report.Rows[0][:2])
}

func TestFailedRunPrintsPartialResults(t *testing.T) {
	var out bytes.Buffer
	cmd, f := newCommand(), nodeFlags{dir: t.TempDir(), output: "json"}
	cmd.SetOut(&out)
	require.Error(t, f.run(cmd, nil, func(_ context.Context, r *benchRun) error {
		r.report.row(1, math.NaN())
		r.add(measured("ratio", math.Inf(1), ""))
		return context.Canceled
	}))
	var r runReport
	require.NoError(t, json.Unmarshal(out.Bytes(), &r))
	require.Equal(t, [][]any{{1.0, ""}}, r.Rows)
	require.Equal(t, []string{"ratio: measured value +Inf is not finite", "bench: context canceled"}, r.Failures)
}

func TestFlagsAreChecked(t *testing.T) {
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{"hosts", "--hosts", "2"}, "--hosts 2"},
		{[]string{"hosts", "--systems", "kvd,nfs"}, `--systems "nfs"`},
		{[]string{"hosts", "--buckets", "400"}, `--buckets "400"`},
		{[]string{"ops", "--size", "4"}, "--size 4"},
		{[]string{"ops", "--seconds", "0"}, "--seconds"},
		{[]string{"ops", "-o", "xml"}, "--output"},
		{[]string{"ops", "--scenarios", "scan"}, `"scan"`},
		{[]string{"ops", "--keys", "999"}, "batch size"},
	} {
		cmd := newCommand()
		cmd.SetArgs(c.args)
		require.ErrorContains(t, cmd.ExecuteContext(t.Context()), c.want)
	}
}

func TestProcess(t *testing.T) {
	sh, err := exec.LookPath("sh")
	require.NoError(t, err)
	dir := t.TempDir()

	p, err := startProcess(dir, "busy", sh, "-c", "while :; do :; done")
	require.NoError(t, err)
	require.Eventually(t, func() bool {
		cpu, ok := cpuTime([]int{p.pid()})
		return ok && cpu > 0
	}, 10*time.Second, 10*time.Millisecond)
	p.stop()

	p, err = startProcess(dir, "dying", sh, "-c", "echo the port is taken; exit 3")
	require.NoError(t, err)
	err = waitReady(t.Context(), "dying", []*process{p}, func(context.Context) error { return errors.New("refused") })
	require.ErrorContains(t, err, "exit status 3")
	require.ErrorContains(t, err, "the port is taken")
	p.stop()
}

func TestParseProcFiles(t *testing.T) {
	ticks, err := parseStat("42 (a ) b) S 1 42 42 0 -1 4194304 100 0 0 0 17 5 0 0 20 0 9 0 1000 1 1")
	require.NoError(t, err)
	require.EqualValues(t, 22, ticks)
	_, err = parseStat("42")
	require.Error(t, err)

	mounts := []byte(`22 1 254:0 / / rw - ext4 /dev/vda rw
30 22 0:25 / /var/tmp rw shared:3 - tmpfs tmpfs rw
31 22 0:26 / /var rw - xfs /dev/vdb rw
`)
	require.Equal(t, "tmpfs", filesystemOf(mounts, "/var/tmp/x"))
	require.Equal(t, "xfs", filesystemOf(mounts, "/var/tmpfoo"))
	require.Equal(t, "ext4", filesystemOf(mounts, "/home"))
	require.Equal(t, "unknown", filesystemOf(nil, "/home"))
	require.Equal(t, "Some CPU @ 3 GHz", cpuModel([]byte("processor\t: 0\nmodel name\t: Some CPU @ 3 GHz\n")))
	require.Equal(t, "unknown", cpuModel(nil))
}
