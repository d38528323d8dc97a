//go:build linux

package shm

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// serverChild is a server subprocess with a client connection. The test maps the status pages
// through a second connection so that it can inspect them after the client unmaps its own.
type serverChild struct {
	*child
	lock           *os.File
	conn           rdma.Conn
	liveness, page []byte
	tid            uint32
}

func startServer(t *testing.T) *serverChild {
	dir := t.TempDir()
	lock := filepath.Join(dir, "lock")
	s := &serverChild{child: startChild(t, "server", filepath.Join(dir, "s"), lock)}
	attr := s.expectHex("attr")
	in, err := (&Provider{}).NewInitiator(rdma.InitiatorConfig{})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, in.Close()) })

	dial, err := in.Prepare(t.Context())
	require.NoError(t, err)
	s.conn, err = dial.Connect(t.Context(), s.accept(dial.Offer()))
	require.NoError(t, err)
	require.NoError(t, s.conn.AddRegion(1, 1<<20, attr))
	require.NoError(t, s.read())

	a, err := decodeAnswer(s.accept(dial.Offer()))
	require.NoError(t, err)
	s.liveness, s.page, s.tid = rawHandshake(t, a)

	s.lock, err = os.OpenFile(lock, os.O_RDWR, 0)
	require.NoError(t, err)
	t.Cleanup(func() { _ = s.lock.Close() })
	require.False(t, s.tryLock(), "the child does not hold its lock")
	return s
}

func (s *serverChild) accept(offer []byte) []byte {
	s.send("offer %s", hex.EncodeToString(offer))
	return s.expectHex("answer")
}

// read posts one batch and verifies the data.
func (s *serverChild) read() error {
	b := &rdma.Batch{
		Reads: []rdma.Read{{Region: 1, Offset: 4096, Dst: make([]byte, 1024)}, {Region: 1, Dst: make([]byte, 64)}},
	}
	b.Reset()
	s.conn.Post(b)
	if b.Err() == nil {
		for _, r := range b.Reads {
			require.Equal(s.t, bytes.Repeat([]byte{0x5a}, len(r.Dst)), r.Dst)
		}
	}
	return b.Err()
}

func (s *serverChild) tryLock() bool {
	return unix.Flock(int(s.lock.Fd()), unix.LOCK_EX|unix.LOCK_NB) == nil
}

func (s *serverChild) word() uint32 { return atomic.LoadUint32(livenessWord(s.liveness)) }

func rawHandshake(t testing.TB, a answer) (liveness, page []byte, tid uint32) {
	sock, err := net.DialUnix("unixpacket", nil, &net.UnixAddr{Name: a.path, Net: "unixpacket"})
	require.NoError(t, err)
	t.Cleanup(func() { _ = sock.Close() })
	_, err = sock.Write(hello{token: a.token}.encode())
	require.NoError(t, err)
	var buf [maxMessage]byte
	msg, fds, err := receive(sock, buf[:], 2)
	require.NoError(t, err)
	w, err := decodeWelcome(msg)
	require.NoError(t, err)
	require.Len(t, fds, 2)
	liveness, err = mapSealed(fds[0], uint64(os.Getpagesize()), "liveness page")
	require.NoError(t, err)
	page, err = mapSealed(fds[1], uint64(os.Getpagesize()), "connection page")
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, unmapAll(liveness, page)) })
	return liveness, page, w.tid
}

// When the server exits for any reason, the kernel records the exit in shared memory (the liveness
// word) before it releases the server's file lock. Later READs fail.
func TestLivenessWord(t *testing.T) {
	cases := []struct {
		name string
		kill func(*testing.T, *serverChild)
	}{
		{"SIGKILL", func(t *testing.T, s *serverChild) { require.NoError(t, s.cmd.Process.Kill()) }},
		{"panic", func(t *testing.T, s *serverChild) { s.send("panic") }},
		{"os.Exit", func(t *testing.T, s *serverChild) { s.send("exit") }},
		{"SIGKILL while stopped", func(t *testing.T, s *serverChild) {
			require.NoError(t, s.cmd.Process.Signal(syscall.SIGSTOP))
			require.NoError(t, s.cmd.Process.Kill())
		}},
		{"out of memory", func(t *testing.T, s *serverChild) {
			g := newMemoryGroup(t, 64<<20)
			g.add(t, s.cmd.Process.Pid)
			t.Cleanup(func() {
				require.Equal(t, 1, g.kills(t), "the kernel's count of OOM kills")
			})
			s.send("oom")
		}},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			s := startServer(t)
			require.Equal(t, s.tid, s.word())
			c.kill(t, s)
			// Busy-wait, so that the shared memory word that signals the exit is checked as soon as
			// possible after the lock is released.
			deadline := time.Now().Add(waitTimeout)
			for !s.tryLock() {
				require.True(t, time.Now().Before(deadline), "the child still holds its lock")
				runtime.Gosched()
			}
			require.Equal(t, uint32(ownerDied), s.word(), "the lock was released before the liveness word was set")
			require.ErrorIs(t, s.read(), rdma.ErrConnLost)
			awaitDone(t, "connection", s.conn.Done())
			require.ErrorIs(t, s.conn.Err(), rdma.ErrConnLost)
			require.Zero(t, load64(s.page, offWord), "the connection must not have been closed gracefully")
			_ = s.cmd.Wait()
		})
	}
}

// A READ fails once shared memory shows that the server has exited, even if the socket is still
// open.
func TestLivenessWordAlone(t *testing.T) {
	s := newPair(t, &Provider{})
	c := s.connect()
	fake := *c.table.Load()
	fake.alive = new(uint32)
	*fake.alive = fake.tid | ownerDied
	c.table.Store(&fake)
	require.ErrorIs(t, s.read(c, 0, 64), rdma.ErrConnLost)
	awaitDone(t, "connection", c.Done())
	require.ErrorIs(t, c.Err(), errServerDied)
}

// The memory of a server paused by SIGSTOP remains readable.
func TestStopped(t *testing.T) {
	s := startServer(t)
	require.NoError(t, s.cmd.Process.Signal(syscall.SIGSTOP))
	testutil.Eventually(t, "child stopped", func() bool {
		stat, err := os.ReadFile(filepath.Join("/proc", itoa(s.cmd.Process.Pid), "stat"))
		return err == nil && contains(stat, ") T ")
	})
	for range 1000 {
		require.NoError(t, s.read())
	}
	require.Equal(t, s.tid, s.word())
	require.False(t, s.tryLock())
	require.NoError(t, s.conn.Err())
	require.NoError(t, s.cmd.Process.Signal(syscall.SIGCONT))
	require.NoError(t, s.read())
	// A graceful shutdown is distinguishable from a crash.
	s.send("close")
	awaitDone(t, "connection", s.conn.Done())
	require.ErrorIs(t, s.conn.Err(), rdma.ErrRevoked)
	testutil.Eventually(t, "connection page records the shutdown", func() bool {
		return load64(s.page, offWord) == stateEnded|endTarget
	})
	_ = s.cmd.Wait()
}

// Target.Close closes the sockets that are still handshaking without giving their clients a reason.
// The target must therefore mark a handshake as finished before it sends the welcome message, or a
// connected client would mistake a shutdown for a lost connection.
func TestHandshakeEndsBeforeWelcome(t *testing.T) {
	s := newPair(t, &Provider{})
	dial, answer, e := s.accept()
	e.mu.Lock() // keep the server from sending its welcome message
	welcome := sync.OnceFunc(e.mu.Unlock)
	t.Cleanup(welcome)
	connected := make(chan error, 1)
	go func() {
		c, err := dial.Connect(background, answer)
		if err == nil {
			err = c.Close()
		}
		connected <- err
	}()
	testutil.Eventually(t, "the target consumes the token and ends the handshake", func() bool {
		s.target.mu.Lock()
		defer s.target.mu.Unlock()
		return s.target.mu.pending[e.token] == nil && len(s.target.mu.handshaking) == 0
	})
	welcome()
	require.NoError(t, <-connected)
}

// All targets in a process share one liveness word, the shared memory word that signals the
// process's exit.
func TestOneLivenessWord(t *testing.T) {
	a, err := processLiveness()
	require.NoError(t, err)
	b, err := processLiveness()
	require.NoError(t, err)
	require.Same(t, a, b)
	// The thread that holds the robust futex must survive the exit of other threads. Make threads
	// exit by ending goroutines that have called LockOSThread.
	for range 20 {
		var wg, together sync.WaitGroup
		together.Add(16)
		for range 16 {
			wg.Go(func() {
				runtime.LockOSThread()
				together.Done()
				together.Wait()
			})
		}
		wg.Wait()
	}
	require.Equal(t, a.tid, atomic.LoadUint32(livenessWord(a.memory.Bytes())))
	_, err = os.Stat(filepath.Join("/proc/self/task", itoa(int(a.tid))))
	require.NoError(t, err)
}

var background = context.Background()

// memoryGroup is a memory cgroup made for one test.
type memoryGroup struct {
	dir    string
	events string // file with a line "oom_kill N"
}

// newMemoryGroup creates a cgroup with the given limit, or skips the test if it cannot.
func newMemoryGroup(t *testing.T, limitBytes int) *memoryGroup {
	write := func(dir, file, value string) error {
		// Omit O_CREATE so that this fails outside a cgroup file system.
		f, err := os.OpenFile(filepath.Join(dir, file), os.O_WRONLY, 0)
		if err != nil {
			return err
		}
		_, err = f.WriteString(value)
		return errors.Join(err, f.Close())
	}
	limit := strconv.Itoa(limitBytes)
	name := "kvd-shm-test-" + strconv.Itoa(os.Getpid())
	for _, v := range []struct{ root, limit, swap, noSwap, events string }{
		{root: "/sys/fs/cgroup", limit: "memory.max", swap: "memory.swap.max", noSwap: "0", events: "memory.events"},
		{
			root:   "/sys/fs/cgroup/memory",
			limit:  "memory.limit_in_bytes",
			swap:   "memory.memsw.limit_in_bytes",
			noSwap: limit,
			events: "memory.oom_control",
		},
	} {
		dir := filepath.Join(v.root, name)
		if os.Mkdir(dir, 0o755) != nil {
			continue
		}
		if write(dir, v.limit, limit) != nil { // this cgroup hierarchy has no memory controller
			_ = os.Remove(dir)
			continue
		}
		_ = write(dir, v.swap, v.noSwap) // this file exists only if swap accounting is enabled
		t.Cleanup(func() { _ = os.Remove(dir) })
		return &memoryGroup{dir: dir, events: v.events}
	}
	t.Skipf("user %d cannot create a memory cgroup (v1 or v2)", os.Getuid())
	return nil
}

func (g *memoryGroup) add(t *testing.T, pid int) {
	require.NoError(t, os.WriteFile(filepath.Join(g.dir, "cgroup.procs"), []byte(strconv.Itoa(pid)), 0o644))
}

// kills returns the number of OOM kills in the cgroup.
func (g *memoryGroup) kills(t *testing.T) int {
	b, err := os.ReadFile(filepath.Join(g.dir, g.events))
	require.NoError(t, err)
	for line := range bytes.Lines(b) {
		if rest, ok := bytes.CutPrefix(line, []byte("oom_kill ")); ok {
			n, err := strconv.Atoi(string(bytes.TrimSpace(rest)))
			require.NoError(t, err)
			return n
		}
	}
	t.Fatalf("no oom_kill in %s: %q", g.events, b)
	return 0
}
