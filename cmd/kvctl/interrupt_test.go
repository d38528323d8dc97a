package main

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
)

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

// stallingReader returns its data and then blocks until the test ends.
type stallingReader struct {
	io.Reader
	stalled func() // called when the data is exhausted
	closed  chan struct{}
}

func newStallingReader(t *testing.T, data []byte, stalled func()) *stallingReader {
	s := &stallingReader{bytes.NewReader(data), stalled, make(chan struct{})}
	t.Cleanup(func() { close(s.closed) })
	return s
}

func (s *stallingReader) Read(b []byte) (int, error) {
	if n, _ := s.Reader.Read(b); n > 0 {
		return n, nil
	}
	s.stalled()
	<-s.closed
	return 0, io.EOF
}

// A restore that is blocked on standard input can be interrupted and reports its progress.
func TestRestoreInterrupted(t *testing.T) {
	n := newFakeNode(t)
	dump, _, err := n.run(t, nil, "backup", "-")
	require.NoError(t, err)

	// The input stalls before the first byte.
	ctx, interrupt := context.WithCancel(t.Context())
	_, _, err = n.runFrom(ctx, newStallingReader(t, nil, interrupt), "restore", "--continue", "-")
	require.EqualError(t, err, "restore: interrupted; nothing was changed")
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
	require.EqualError(t, err, "restore: "+file+": interrupted; nothing was changed")
}

func TestPutInterrupted(t *testing.T) {
	n := newFakeNode(t)
	ctx, interrupt := context.WithCancel(t.Context())
	_, _, err := n.runFrom(ctx, newStallingReader(t, []byte("val"), interrupt), "put", "key", "-")
	require.ErrorIs(t, err, context.Canceled)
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
	require.ErrorIs(t, err, client.ErrInvalid)
	require.NotErrorIs(t, err, context.Canceled)
}

// Backup and restore fail immediately if no node is reachable.
func TestBackupWithoutNodes(t *testing.T) {
	n := newFakeNode(t)
	dump, _, err := n.run(t, nil, "backup", "-")
	require.NoError(t, err)
	l, err := net.Listen("tcp", "127.0.0.1:0")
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
	n := newFakeNode(t)
	n.exportErr = injectedError(codes.FailedPrecondition, kvdv1.ErrorDetail_REASON_NOT_LEADER)
	file := filepath.Join(t.TempDir(), "b")
	ctx, interrupt := context.WithCancel(t.Context())
	stderr := ""
	root := newRoot()
	root.SetErr(writerFunc(func(b []byte) { stderr += string(b); interrupt() }))
	root.SetArgs([]string{"--endpoints", n.addr, "backup", file, "--timeout", "1h"})
	err := root.ExecuteContext(ctx)
	require.ErrorIs(t, err, errInterrupted)
	require.Regexp(t, `backup: .*meta group.*1h0m0s`, stderr)
	require.Contains(t, stderr, "injected failure")

	_, _, err = n.run(t, nil, "backup", file, "--timeout", "5s")
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.ErrorContains(t, err, "injected failure")
	require.ErrorContains(t, err, "--timeout")
	require.Equal(t, exitUnavailable, exitCode(err))
	left, err := filepath.Glob(file + "*")
	require.NoError(t, err)
	require.Empty(t, left)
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
	for _, args := range [][]string{{"backup", dir}, {"backup", "--overwrite", dir}, {"backup", "--overwrite", "/dev/null"}} {
		_, _, err := n.run(t, nil, args...)
		require.ErrorContains(t, err, args[len(args)-1])
		require.Equal(t, exitUsage, exitCode(err))
	}
	require.Zero(t, n.opens)
	require.NoFileExists(t, dir+".partial")
}

// contextReader passes through the data and errors of the underlying reader.
func TestContextReader(t *testing.T) {
	data := bytes.Repeat([]byte("0123456789"), 300_000)
	broken := errors.New("broken")
	for name, source := range map[string]io.Reader{
		"plain":         bytes.NewReader(data),
		"EOF with data": iotest.DataErrReader(bytes.NewReader(data)),
		"halves":        iotest.HalfReader(bytes.NewReader(data)),
	} {
		got, err := io.ReadAll(&contextReader{ctx: t.Context(), r: source})
		require.NoError(t, err, name)
		require.True(t, bytes.Equal(data, got), name)
	}
	got, err := io.ReadAll(&contextReader{ctx: t.Context(), r: io.MultiReader(bytes.NewReader(data[:5]), iotest.ErrReader(broken))})
	require.ErrorIs(t, err, broken)
	require.Equal(t, data[:5], got)

	// No data is lost after a canceled Read.
	in, w := io.Pipe()
	ctx, cancel := context.WithCancel(t.Context())
	e := &contextReader{ctx: ctx, r: in}
	cancel()
	_, err = e.Read(make([]byte, 1))
	require.ErrorIs(t, err, context.Canceled)
	e.ctx = t.Context()
	go func() {
		_, err := w.Write([]byte("late"))
		_ = w.CloseWithError(err)
	}()
	got, err = io.ReadAll(e)
	require.NoError(t, err)
	require.Equal(t, "late", string(got))
}
