package main

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/backup"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// If a shard's export fails, backup discards the shard's partial output and exports it again,
// unless the output is a pipe.
func TestBackupExportLost(t *testing.T) {
	n := newFakeNode(t)
	file := filepath.Join(t.TempDir(), "b")
	n.failExports = 2
	_, _, err := n.run(t, nil, "backup", file)
	require.NoError(t, err)
	require.Equal(t, 3, n.opens)
	f, err := os.Open(file)
	require.NoError(t, err)
	s, err := backup.Verify(f, nil)
	require.NoError(t, errors.Join(err, f.Close()))
	require.Equal(t, uint64(45), s.End.GetKeys())
	require.Equal(t, uint64(132), s.Shards[1].GetIndex(), "expected the index of the third export")

	n.failExports = 1
	_, _, err = n.run(t, nil, "backup", "-")
	require.ErrorContains(t, err, "shard 2")
	require.ErrorIs(t, err, admin.ErrExportLost)

	n.failExports = 100
	file += "2"
	_, _, err = n.run(t, nil, "backup", file)
	require.ErrorIs(t, err, admin.ErrExportLost)
	left, err := filepath.Glob(file + "*")
	require.NoError(t, err)
	require.Empty(t, left, "a failed backup must leave no files")
}

// Restarting a shard's export truncates the backup file. If that removes the definition of a
// namespace created during the backup, the definition is written again.
func TestBackupRestartKeepsNewNamespace(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		n := newFakeNode(t)
		n.addNamespace, n.failExports = true, 1
		n.onRead = func() { time.Sleep(100 * time.Millisecond) } // let kvctl write the previous page
		for _, page := range n.pages[2] {
			for _, it := range page {
				it.NamespaceId = 2
			}
		}
		file := filepath.Join(t.TempDir(), "b")
		_, _, err := n.run(t, nil, "backup", file)
		require.NoError(t, err)
		_, _, err = n.run(t, nil, "restore", "--dry-run", file)
		require.NoError(t, err)
	})
}

// The backup fails if a node exports fewer keys than it announced.
func TestBackupShortExport(t *testing.T) {
	n := newFakeNode(t)
	file := filepath.Join(t.TempDir(), "b")
	n.mu.Lock()
	n.pages[3] = n.pages[3][:2]
	full := n.pages[3]
	n.mu.Unlock()
	_, _, err := n.run(t, nil, "backup", file)
	require.NoError(t, err, "the export is complete")
	n.mu.Lock()
	n.pages[3] = append(full, nil) // an empty page ends the export early
	n.pages[3][0], n.pages[3][2] = nil, full[0]
	n.mu.Unlock()
	_, _, err = n.run(t, nil, "backup", file+"2")
	require.ErrorContains(t, err, "shard 3: received 0 keys")
}

// Time spent probing an unresponsive node counts against the first request's timeout.
func TestTimeoutOfFirstStep(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		l, err := network.Listen("tcp", "127.0.0.1:0") // accepts connections but never responds
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, l.Close()) })
		n := newFakeNode(t)
		n.exportErr = injectedError(codes.PermissionDenied, kvdv1.ErrorDetail_REASON_DENIED)
		n.addr += "," + l.Addr().String()
		const timeout, hangs = 4 * time.Second, 2 * time.Second
		_, _, err = n.run(t, nil, "backup", "-", "--cluster-id", "fake", "--timeout", timeout.String(),
			"--connect-timeout", hangs.String())
		require.ErrorIs(t, err, kvd.ErrDenied)
		require.Less(t, n.exportTimeout, timeout-hangs/2)
	})
}

// An interrupted backup reports the interruption and leaves no files.
func TestBackupInterrupted(t *testing.T) {
	for _, to := range []string{"file", "-"} {
		n := newFakeNode(t)
		ctx, interrupt := context.WithCancel(t.Context())
		n.onRead = interrupt
		file, parts := "-", "standard output"
		if to != "-" {
			file = filepath.Join(t.TempDir(), "b")
			parts = file + ".partial"
		}
		_, _, err := n.runFrom(ctx, nil, "backup", file)
		require.ErrorIs(t, err, errInterrupted)
		require.ErrorContains(t, err, parts)
		require.Equal(t, exitFailed, exitCode(err))
		left, err := filepath.Glob(file + "*")
		require.NoError(t, err)
		require.Empty(t, left)
	}
}

// Backup and restore fail immediately if no node is reachable.
func TestBackupWithoutNodes(t *testing.T) {
	n := newFakeNode(t)
	dump, _, err := n.run(t, nil, "backup", "-")
	require.NoError(t, err)
	l, err := network.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, l.Close())
	gone := &fakeNode{addr: l.Addr().String()}
	for _, args := range [][]string{{"backup", "-"}, {"restore", "-"}} {
		// The long timeout makes the test hang if the command retries.
		_, _, err = gone.run(t, dump, append(args, "--timeout", "1h")...)
		require.ErrorContains(t, err, "connection refused")
		require.Equal(t, exitUnavailable, exitCode(err))
	}
}

// Without a meta group leader, a backup reports that it is waiting and fails after --timeout.
func TestBackupWithoutLeader(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		n := newFakeNode(t)
		n.exportErr = injectedError(codes.FailedPrecondition, kvdv1.ErrorDetail_REASON_NOT_LEADER)
		file := filepath.Join(t.TempDir(), "b")
		ctx, interrupt := context.WithCancel(t.Context())
		stderr := ""
		root := newTestRoot()
		root.SetErr(writerFunc(func(b []byte) { stderr += string(b); interrupt() }))
		root.SetArgs([]string{"--endpoints", n.addr, "backup", file, "--timeout", "1h"})
		err := root.ExecuteContext(ctx)
		require.ErrorIs(t, err, errInterrupted)
		require.Regexp(t, `backup: .*meta group.*1h0m0s`, stderr)
		require.Contains(t, stderr, "injected failure")

		_, _, err = n.run(t, nil, "backup", file, "--timeout", "5s")
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.ErrorContains(t, err, "injected failure")
		require.ErrorContains(t, err, "--timeout")
		require.Equal(t, exitUnavailable, exitCode(err))
		left, err := filepath.Glob(file + "*")
		require.NoError(t, err)
		require.Empty(t, left)
	})
}

func TestBackupWithoutName(t *testing.T) {
	n := newFakeNode(t)
	t.Chdir(t.TempDir())
	for _, args := range [][]string{{"backup", ""}, {"backup", "--overwrite", ""}, {"restore", ""}} {
		_, _, err := n.run(t, nil, args...)
		require.ErrorContains(t, err, "FILE")
		require.Equal(t, exitUsage, exitCode(err))
	}
	require.Zero(t, n.opens)
	left, err := filepath.Glob("*")
	require.NoError(t, err)
	require.Empty(t, left)
	hidden, err := filepath.Glob(".*")
	require.NoError(t, err)
	require.Empty(t, hidden)
}

// A directory or device is rejected as the destination before any export starts.
func TestBackupToDirectory(t *testing.T) {
	n := newFakeNode(t)
	dir := t.TempDir()
	for _, args := range [][]string{
		{"backup", dir}, {"backup", "--overwrite", dir}, {"backup", "--overwrite", "/dev/null"},
	} {
		_, _, err := n.run(t, nil, args...)
		require.ErrorContains(t, err, args[len(args)-1])
		require.Equal(t, exitUsage, exitCode(err))
	}
	require.Zero(t, n.opens)
	require.NoFileExists(t, dir+".partial")
}

func TestHasName(t *testing.T) {
	name := filepath.Join(t.TempDir(), "b.partial")
	f, err := os.Create(name)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, f.Close()) })
	require.True(t, hasName(f, name))
	require.NoError(t, os.Rename(name, name+".done"))
	require.False(t, hasName(f, name))
	require.NoError(t, os.WriteFile(name, nil, 0o600))
	require.False(t, hasName(f, name))
}
