package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/ops/backup"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A failed restore reports its partial state and can be resumed with --continue.
func TestRestoreResume(t *testing.T) {
	n := newFakeNode(t)
	dump, errOut, err := n.run(t, nil, "backup", "-")
	require.NoError(t, err)
	require.Contains(t, string(errOut), "3 shards, 45 keys")
	n.mu.Lock()
	n.pages, n.failImportAt = map[uint32][][]*kvdv1.BackupItem{}, 5
	n.mu.Unlock()
	_, _, err = n.run(t, dump, "restore", "-", "--parallel", "1")
	require.ErrorContains(t, err, "partially restored")
	require.ErrorContains(t, err, "--continue")
	require.ErrorIs(t, err, kvd.ErrInvalid)
	some := len(n.imported)
	require.NotZero(t, some)
	require.Less(t, some, 45)
	n.mu.Lock()
	n.failImportAt = 0
	n.mu.Unlock()
	out, _, err := n.run(t, dump, "-o", "json", "restore", "-", "--continue")
	require.NoError(t, err)
	require.Len(t, n.imported, 45)
	require.Contains(t, string(out), fmt.Sprintf(`"present_same": %d`, some))
}

// A restore onto full disks reports the lack of space rather than a missing leader.
func TestRestoreIntoFullDisks(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		n := newFakeNode(t)
		dump, _, err := n.run(t, nil, "backup", "-")
		require.NoError(t, err)
		n.pages, n.diskFull = map[uint32][][]*kvdv1.BackupItem{}, true
		_, stderr, err := n.run(t, dump, "restore", "-", "--timeout", "2s")
		require.ErrorIs(t, err, kvd.ErrReadOnly)
		require.Equal(t, exitExhausted, exitCode(err))
		require.ErrorContains(t, err, "injected failure")
		require.ErrorContains(t, err, "--continue")
		require.NotContains(t, err.Error(), "no progress")
		require.Contains(t, string(stderr), "disk space")
		require.NotContains(t, string(stderr), "waiting for the leader")
	})
}

// A backup with an invalid preamble is rejected before any node is contacted, even on standard
// input.
func TestRestoreInvalidPreamble(t *testing.T) {
	for name, in := range map[string]string{
		"text":    "hello, this is not a backup",
		"nothing": "",
		"short":   "\x89KVDBAK\n",
		"newer":   "\x89KVDBAK\n\xff\xff\x00\x00",
	} {
		root := newTestRoot()
		root.SetIn(strings.NewReader(in))
		root.SetOut(io.Discard)
		root.SetErr(io.Discard)
		root.SetArgs([]string{"--endpoints", "127.0.0.1:1", "restore", "-"})
		err := root.ExecuteContext(t.Context())
		want := map[string]error{"short": backup.ErrTruncated, "newer": compat.ErrVersion}[name]
		require.ErrorIs(t, err, cmp.Or(want, backup.ErrNotBackup), name)
		require.ErrorContains(t, err, "; nothing was changed", name)
	}
}

// A restore that is blocked on standard input can be interrupted and reports its progress.
func TestRestoreInterrupted(t *testing.T) {
	n := newFakeNode(t)
	dump, _, err := n.run(t, nil, "backup", "-")
	require.NoError(t, err)

	// The input stalls before the first byte.
	ctx, interrupt := context.WithCancel(t.Context())
	_, _, err = n.runFrom(ctx, newStallingReader(t, nil, interrupt), "restore", "--continue", "-")
	require.ErrorIs(t, err, errInterrupted)
	require.NotErrorIs(t, err, context.Canceled)
	require.ErrorContains(t, err, "nothing was changed")
	require.Equal(t, exitFailed, exitCode(err))

	// The input stalls before the last byte.
	ctx, interrupt = context.WithCancel(t.Context())
	_, _, err = n.runFrom(ctx, newStallingReader(t, dump[:len(dump)-1], interrupt), "restore", "--continue", "-")
	require.ErrorIs(t, err, errInterrupted)
	require.ErrorContains(t, err, "partially restored")
	require.ErrorContains(t, err, "--continue")
	require.NotContains(t, err.Error(), "context canceled")

	// A file is verified completely before any key is written.
	file := filepath.Join(t.TempDir(), "b")
	require.NoError(t, os.WriteFile(file, dump, 0o600))
	_, _, err = n.runFrom(ctx, nil, "restore", file)
	require.ErrorIs(t, err, errInterrupted)
	require.NotErrorIs(t, err, context.Canceled)
	require.ErrorContains(t, err, file)
	require.ErrorContains(t, err, "nothing was changed")
}

// Keys that already exist are not counted as restored.
func TestRestoreCountsExistingKeys(t *testing.T) {
	n := newFakeNode(t)
	dump, _, err := n.run(t, nil, "backup", "-")
	require.NoError(t, err)
	_, _, err = n.run(t, dump, "restore", "--continue", "-")
	require.NoError(t, err)
	_, _, err = n.run(t, dump[:len(dump)-1], "restore", "--continue", "-")
	require.ErrorContains(t, err, "0 keys written (45 already present)")
}

// A failed import aborts the restore even while standard input is blocked.
func TestRestoreFailsWhileInputWaits(t *testing.T) {
	n := newFakeNode(t)
	dump, _, err := n.run(t, nil, "backup", "-")
	require.NoError(t, err)
	n.mu.Lock()
	n.failImportAt, n.importGate = 1, make(chan struct{})
	n.mu.Unlock()
	in := newStallingReader(t, dump[:len(dump)-1], func() { close(n.importGate) })
	_, _, err = n.runFrom(t.Context(), in, "restore", "--continue", "-", "--parallel", "64")
	require.ErrorIs(t, err, kvd.ErrInvalid)
	require.NotErrorIs(t, err, context.Canceled)
}
