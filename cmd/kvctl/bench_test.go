package main

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestBenchRejectsHosts(t *testing.T) {
	n := newFakeNode(t)
	for _, hosts := range []string{"", "-oProxyCommand=id,b", "a:32500,,b", "a,b:x", "a;b"} {
		_, progress, err := n.run(t, nil, "bench", "--launcher=false", "--hosts="+hosts)
		require.Equal(t, exitUsage, exitCode(err), "%q: %v", hosts, err)
		require.Empty(t, progress)
	}
}

func TestBenchChecksFileFirst(t *testing.T) {
	dir := t.TempDir()
	for _, file := range []string{filepath.Join(dir, "missing", "report.json"), dir} {
		out, _, err := newFakeNode(t).run(t, nil, "bench", "--launcher=false", "--hosts=a", "--file", file)
		require.ErrorContains(t, err, "--file")
		require.Empty(t, out)
	}
}

func TestCheckReportFileChangesNothing(t *testing.T) {
	file := filepath.Join(t.TempDir(), "report.json")
	require.NoError(t, checkReportFile(file))
	require.NoFileExists(t, file)

	require.NoError(t, os.WriteFile(file, []byte("earlier"), 0o644))
	require.NoError(t, checkReportFile(file))
	content, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Equal(t, "earlier", string(content))
}

func TestInterruptedBenchReportsViolation(t *testing.T) {
	// Every step prints a violation. A step that reads then keeps running, as a server does.
	const script = `echo '{"check": {"reached": true, "words": {"trials": 9, "violations": 1}}}'
while read -r line; do case $line in *" read "*) touch "$0.reading";; esac; done
`
	launcher := filepath.Join(t.TempDir(), "launcher")
	require.NoError(t, os.WriteFile(launcher, []byte(script), 0o644))
	file := filepath.Join(t.TempDir(), "report.json")
	n := newFakeNode(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var out []byte
	done := make(chan error, 1)
	go func() {
		var err error
		out, _, err = n.runFrom(ctx, nil, "bench", "--launcher", "sh "+launcher, "--hosts=a,b", "--file", file)
		done <- err
	}()
	testutil.Eventually(t, "the first check to start", func() bool {
		_, err := os.Stat(launcher + ".reading")
		return err == nil
	})
	cancel()
	require.Equal(t, exitProblems, exitCode(<-done))
	require.Contains(t, string(out), "interrupted")
	report, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Contains(t, string(report), `"failed"`)
}
