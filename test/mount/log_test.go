//go:build e2e

package mount

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const appendFlags = os.O_WRONLY | os.O_CREATE | os.O_APPEND

// readRest reads to the end of a file, without a call to stat.
func readRest(t testing.TB, f *os.File) string {
	t.Helper()
	data, err := io.ReadAll(f)
	require.NoError(t, err)
	return string(data)
}

func writeString(t testing.TB, f *os.File, data string) {
	t.Helper()
	_, err := f.WriteString(data)
	require.NoError(t, err)
}

// A follower reads a file as tail -f does.
type follower struct {
	*os.File
	seen string
}

func (f *follower) await(t testing.TB, want string) {
	t.Helper()
	testutil.Eventually(t, "the reader gets what was appended", func() bool {
		f.seen += readRest(t, f.File)
		return len(f.seen) >= len(want)
	})
	requireSame(t, want, f.seen)
}

func TestOpenFileFollowsAppends(t *testing.T) {
	ns := newNamespace(t)
	a, b := ns.mount(), ns.mount("--max-age=20ms")
	log := a.open("log", appendFlags)
	require.NoError(t, log.Sync())
	readers := []*follower{
		{File: a.open("log", os.O_RDONLY)},
		{File: b.open("log", os.O_RDONLY)},
		{File: b.open("log", os.O_RDWR|os.O_APPEND)},
	}
	var want string
	for _, size := range []int{10, 20, 5000, 3 * mib, 7, 2 * mib, 9} {
		want += random(size)
		writeString(t, log, random(size))
		readers[0].await(t, want)
		require.NoError(t, log.Sync())
		if size%2 == 0 {
			requireSame(t, want, readFile(t, b.path("log")))
		}
		for _, r := range readers {
			r.await(t, want)
		}
	}
	opened, err := readers[1].Stat()
	require.NoError(t, err)
	named, err := os.Stat(b.path("log"))
	require.NoError(t, err)
	require.True(t, os.SameFile(opened, named))

	// This is longer, and differs in only one byte.
	unrelated := []byte(want + "more")
	unrelated[4*mib]++
	ns.put("log", string(unrelated))
	requireSame(t, string(unrelated), readFile(t, b.path("log")))
	for _, r := range readers {
		require.Empty(t, readRest(t, r.File))
	}
	writeString(t, log, "lost")
	require.ErrorIs(t, log.Close(), syscall.ESTALE)
}

func TestReaderOfALogAfterARestart(t *testing.T) {
	ns := newNamespace(t)
	ns.put("idle", "1")
	ns.put("busy", "1")
	m := ns.mount("--max-age=1ns")
	idle := &follower{File: m.open("idle", os.O_RDONLY)}
	busy := m.open("busy", os.O_RDONLY)
	require.Equal(t, "1", readRest(t, busy))
	// This must precede the crash. The next process may repeat the reader's last request, and could
	// follow the file if it still found the old version then.
	ns.put("busy", "12")
	m.crash()
	idle.await(t, "1")
	const uncached = unix.AT_EMPTY_PATH | unix.AT_STATX_FORCE_SYNC
	require.NoError(t, unix.Statx(int(idle.Fd()), "", uncached, unix.STATX_SIZE, &unix.Statx_t{}))
	ns.put("idle", "12")
	idle.await(t, "12")
	testutil.Eventually(t, "the reader learns that it cannot follow", func() bool {
		_, err := io.ReadAll(busy)
		return errors.Is(err, syscall.ESTALE)
	})
}

func TestWriterOfASharedLogAfterARestart(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	shared := m.open("shared", appendFlags)
	truncated := m.open("truncated", appendFlags)
	writeString(t, shared, "1")
	writeString(t, truncated, "1")
	replaced := m.open("replaced", appendFlags)
	writeString(t, replaced, "1")
	m.reload()
	ns.put("replaced", "longer")
	ns.put("shared", "12")
	ns.put("truncated", "")
	writeString(t, shared, "3")
	require.NoError(t, shared.Close())
	require.Equal(t, "123", ns.stored("shared"))
	require.Equal(t, "123", readFile(t, m.path("shared")))
	for _, f := range []*os.File{truncated, replaced} {
		_, err := f.WriteString("2")
		require.ErrorIs(t, err, syscall.ESTALE, f.Name())
	}
	require.Equal(t, "longer", ns.stored("replaced"))
}

func TestLogsGrowDuringAPlannedRestart(t *testing.T) {
	for kind, spec := range kindsOfNamespace {
		t.Run(kind, func(t *testing.T) {
			ns := ownCluster(t, 1).namespace(t, spec)
			old := random(2*mib + 100)
			names := []string{"followed", "unread", "written"}
			for _, name := range append(names, "replaced") {
				ns.put(name, old)
			}
			m := ns.mount("--max-age=1h")
			followed := &follower{File: m.open("followed", os.O_RDONLY)}
			followed.await(t, old)
			unread := m.open("unread", os.O_RDONLY)
			written := m.open("written", appendFlags)
			replaced := m.open("replaced", os.O_RDONLY)
			m.reload()
			m.reload()
			for _, name := range names {
				ns.put(name, old+"more")
			}
			unrelated := []byte(old + "more")
			unrelated[mib+1]++
			ns.put("replaced", string(unrelated))

			const uncached = unix.AT_EMPTY_PATH | unix.AT_STATX_FORCE_SYNC
			stat := func(f *os.File) error {
				return unix.Statx(int(f.Fd()), "", uncached, unix.STATX_SIZE, &unix.Statx_t{})
			}
			require.NoError(t, stat(followed.File))
			followed.await(t, old+"more")
			requireSame(t, old, readRest(t, unread))
			requireSame(t, old+"more", readFile(t, m.path("unread")))
			require.Equal(t, "more", readRest(t, unread))
			require.NoError(t, stat(written))
			writeString(t, written, "ours")
			require.NoError(t, written.Close())
			requireSame(t, old+"moreours", ns.stored("written"))
			require.ErrorIs(t, stat(replaced), syscall.ESTALE)
			_, err := io.ReadAll(replaced)
			require.ErrorIs(t, err, syscall.ESTALE)
		})
	}
}

func TestRestartDoesNotCommitAnImmutableLog(t *testing.T) {
	ns := sharedCluster(t).namespace(t, admin.NamespaceSpec{Immutable: true})
	m := ns.mount()
	log := m.open("log", appendFlags)
	writeString(t, log, "1")
	old := m.server()
	require.NoError(t, m.cmd.Process.Signal(syscall.SIGHUP))
	m.awaitLog("postponing the restart")
	writeString(t, log, "2")
	require.NoError(t, log.Close())
	m.awaitServerAfter(old)
	require.Equal(t, "12", ns.stored("log"))
}

func TestHostsAppendToOneFile(t *testing.T) {
	const lines = 300
	ns := ownCluster(t, 1).namespace(t, kindsOfNamespace["cache"])
	mounts := []*mounted{ns.mount("--max-age=20ms"), ns.mount(), ns.mount()}
	line := func(host, i int) string { return fmt.Sprintf("%d %d %s\n", host, i, strings.Repeat("x", 10*i)) }
	var logs []*os.File
	for _, m := range mounts {
		logs = append(logs, m.open("log", appendFlags))
	}
	local := &follower{File: mounts[0].open("log", os.O_RDONLY)}
	var g errgroup.Group
	for host, log := range logs {
		g.Go(func() (err error) {
			for i := 0; i < lines && err == nil; i++ {
				_, err = log.WriteString(line(host, i))
				if i%7 == host {
					err = errors.Join(err, log.Sync())
				}
			}
			return errors.Join(err, log.Close())
		})
	}
	for range lines {
		local.seen += readRest(t, local.File)
	}
	require.NoError(t, g.Wait())

	stored := ns.stored("log")
	next := make([]int, len(mounts))
	for text := range strings.Lines(stored) {
		host := int(text[0] - '0')
		require.Equal(t, line(host, next[host]), text)
		next[host]++
	}
	require.Equal(t, []int{lines, lines, lines}, next)
	local.await(t, stored)
	require.NoError(t, ns.Flush(t.Context(), nil, nil))
	requireSame(t, stored, readFile(t, ns.cluster.origin+"/log"))
}

func TestTensorBoardFollowsARun(t *testing.T) { runOnTwoHosts(t, "tensorboard") }

func TestURLMountAppendsAfterOtherHosts(t *testing.T) {
	b := newBucket(t)
	log := b.mount("", "--writable").open("log", appendFlags)
	writeString(t, log, "1")
	require.NoError(t, log.Sync())
	writeString(t, log, "3")
	b.Put("log", []byte("12"))
	require.NoError(t, log.Close())
	require.Equal(t, "123", b.objects()["log"])
}

func TestURLMountFailsALogWhoseNameIsRefused(t *testing.T) {
	origin := tempDir(t)
	m := start(t, tempDir(t), nil, "file://"+origin, "--writable")
	log := m.open("log", appendFlags)
	writeFile(t, origin+"/log/taken", "")
	_, err := log.WriteString("line")
	require.ErrorIs(t, errors.Join(err, log.Close()), syscall.EPERM)
}
