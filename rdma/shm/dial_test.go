//go:build linux

package shm

import (
	"bytes"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// fakeServer sends scripted messages to one client.
type fakeServer struct {
	t    testing.TB
	l    *net.UnixListener
	a    answer
	sock *net.UnixConn
	open int // number of file descriptors created by fakeServer.file
}

func newFakeServer(t testing.TB) *fakeServer {
	f := &fakeServer{t: t}
	f.a = answer{node: 1, boot: 2, path: filepath.Join(t.TempDir(), "s"), host: HostID(), proof: [proofSize]byte{9}}
	var err error
	f.l, err = net.ListenUnix("unixpacket", &net.UnixAddr{Name: f.a.path, Net: "unixpacket"})
	require.NoError(t, err)
	t.Cleanup(func() {
		_ = f.l.Close()
		if f.sock != nil {
			_ = f.sock.Close()
		}
	})
	return f
}

// greet accepts the client and reads its hello message.
func (f *fakeServer) greet() error {
	var err error
	if f.sock, err = f.l.AcceptUnix(); err != nil {
		return err
	}
	var buf [maxMessage]byte
	_, _, err = receive(f.sock, buf[:], 0)
	return err
}

// file creates a memfd with the given size and seals.
func (f *fakeServer) file(size int, seals int, fill func([]byte)) int {
	fd, err := unix.MemfdCreate("kvd-shm-fake", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	require.NoError(f.t, err)
	f.open++
	f.t.Cleanup(func() { _ = unix.Close(fd) })
	require.NoError(f.t, unix.Ftruncate(fd, int64(size)))
	if fill != nil {
		b, err := unix.Mmap(fd, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
		require.NoError(f.t, err)
		fill(b)
		require.NoError(f.t, unix.Munmap(b))
	}
	_, err = unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, seals)
	require.NoError(f.t, err)
	return fd
}

const goodSeals = unix.F_SEAL_SHRINK | unix.F_SEAL_GROW

const fakeTID, fakeProcess = 77, 0xabc

func (f *fakeServer) livenessPage(seals int) int {
	return f.file(os.Getpagesize(), seals, func(b []byte) {
		store64(b, offMagic, livenessMagic)
		store64(b, offProcess, fakeProcess)
		*livenessWord(b) = fakeTID
	})
}

func (f *fakeServer) connPage(change func([]byte)) int {
	return f.file(os.Getpagesize(), goodSeals, func(b []byte) {
		store64(b, offMagic, connMagic)
		store64(b, offProcess, fakeProcess)
		store64(b, offNode, f.a.node)
		store64(b, offBoot, f.a.boot)
		if change != nil {
			change(b)
		}
	})
}

func (f *fakeServer) welcome() []byte { return welcome{proof: f.a.proof, tid: fakeTID}.encode() }

func (f *fakeServer) send(msg []byte, fds ...int) error { return sendNow(f.sock, msg, fds...) }

// welcomed completes a valid handshake and returns the client's connection.
func (f *fakeServer) welcomed() *conn {
	liveness := f.livenessPage(goodSeals)
	page := f.connPage(nil)
	greeted := make(chan error, 1)
	go func() {
		err := f.greet()
		if err == nil {
			err = f.send(f.welcome(), liveness, page)
		}
		greeted <- err
	}()
	c, err := f.connect(waitTimeout)
	require.NoError(f.t, err)
	require.NoError(f.t, <-greeted)
	f.t.Cleanup(func() { require.NoError(f.t, c.Close()) })
	return c.(*conn)
}

func (f *fakeServer) connect(limit time.Duration) (rdma.Conn, error) {
	in, err := (&Provider{}).NewInitiator(rdma.InitiatorConfig{ConnectTimeout: limit})
	require.NoError(f.t, err)
	f.t.Cleanup(func() { require.NoError(f.t, in.Close()) })
	d, err := in.Prepare(background)
	require.NoError(f.t, err)
	return d.Connect(background, f.a.encode())
}

// resources counts open descriptors and shm mappings, for leak checks.
func resources(t testing.TB) (fds, maps int) {
	e, err := os.ReadDir("/proc/self/fd")
	require.NoError(t, err)
	m, err := os.ReadFile("/proc/self/maps")
	require.NoError(t, err)
	return len(e), bytes.Count(m, []byte("/memfd:kvd-shm"))
}

func TestHostileHandshake(t *testing.T) {
	type server = *fakeServer
	cases := []struct {
		name  string
		serve func(server) error
		want  error
		text  string
	}{
		{name: "hangs up", serve: func(server) error { return nil }, want: rdma.ErrConnLost, text: "hung up"},
		{
			name:  "noise",
			serve: func(f server) error { return f.send([]byte("HTTP/1.1 400 Bad Request")) },
			want:  rdma.ErrHandshake,
			text:  "not a kvd shm peer",
		},
		{
			name:  "too long",
			serve: func(f server) error { return f.send(make([]byte, maxMessage+1)) },
			want:  rdma.ErrHandshake,
			text:  "more than 512 bytes",
		},
		{
			name:  "truncated",
			serve: func(f server) error { return f.send(f.welcome()[:9], f.livenessPage(goodSeals), f.connPage(nil)) },
			want:  rdma.ErrHandshake,
			text:  "truncated",
		},
		{
			name:  "no descriptors",
			serve: func(f server) error { return f.send(f.welcome()) },
			want:  rdma.ErrHandshake,
			text:  "0 file descriptors",
		},
		{
			name:  "one descriptor",
			serve: func(f server) error { return f.send(f.welcome(), f.livenessPage(goodSeals)) },
			want:  rdma.ErrHandshake,
			text:  "1 file descriptors",
		},
		{
			name: "many descriptors",
			serve: func(f server) error {
				d := f.livenessPage(goodSeals)
				return f.send(f.welcome(), d, d, d, d, d, d)
			},
			want: rdma.ErrHandshake,
			text: "more than",
		},
		{
			name: "another version",
			serve: func(f server) error {
				w := f.welcome()
				w[1]++
				return f.send(w, f.livenessPage(goodSeals), f.connPage(nil))
			},
			want: rdma.ErrHandshake,
			text: "version 2, want 1",
		},
		{
			name: "wrong proof",
			serve: func(f server) error {
				return f.send(welcome{tid: fakeTID}.encode(), f.livenessPage(goodSeals), f.connPage(nil))
			},
			want: rdma.ErrHandshake,
			text: "failed authentication",
		},
		{
			name:  "not sealed",
			serve: func(f server) error { return f.send(f.welcome(), f.livenessPage(unix.F_SEAL_GROW), f.connPage(nil)) },
			want:  rdma.ErrHandshake,
			text:  "seals",
		},
		{
			name: "not a memfd",
			serve: func(f server) error {
				r, err := os.Open(os.DevNull)
				if err != nil {
					return err
				}
				defer func() { _ = r.Close() }()
				return f.send(f.welcome(), f.livenessPage(goodSeals), int(r.Fd()))
			},
			want: rdma.ErrHandshake,
			text: "not a memfd",
		},
		{
			name: "wrong size",
			serve: func(f server) error {
				return f.send(f.welcome(), f.livenessPage(goodSeals), f.file(3*os.Getpagesize(), goodSeals, nil))
			},
			want: rdma.ErrHandshake,
			text: "bytes, want",
		},
		{
			name:  "empty file",
			serve: func(f server) error { return f.send(f.welcome(), f.file(0, goodSeals, nil), f.connPage(nil)) },
			want:  rdma.ErrHandshake,
			text:  "0 bytes",
		},
		{
			name: "another boot",
			serve: func(f server) error {
				return f.send(f.welcome(), f.livenessPage(goodSeals), f.connPage(func(b []byte) { store64(b, offBoot, 99) }))
			},
			want: rdma.ErrHandshake,
			text: "boot id",
		},
		{
			name: "another node",
			serve: func(f server) error {
				return f.send(f.welcome(), f.livenessPage(goodSeals), f.connPage(func(b []byte) { store64(b, offNode, 99) }))
			},
			want: rdma.ErrHandshake,
			text: "node id",
		},
		{
			name: "liveness page of another process",
			serve: func(f server) error {
				return f.send(f.welcome(), f.livenessPage(goodSeals), f.connPage(func(b []byte) { store64(b, offProcess, 99) }))
			},
			want: rdma.ErrHandshake,
			text: "process",
		},
		{
			name:  "pages swapped",
			serve: func(f server) error { return f.send(f.welcome(), f.connPage(nil), f.livenessPage(goodSeals)) },
			want:  rdma.ErrHandshake,
			text:  "magic",
		},
		{
			name: "zero thread ID",
			serve: func(f server) error {
				return f.send(welcome{proof: f.a.proof}.encode(), f.livenessPage(goodSeals), f.connPage(nil))
			},
			want: rdma.ErrHandshake,
			text: "thread id",
		},
		{
			name:  "refusal",
			serve: func(f server) error { return f.send(refusal{code: refuseUID, text: "user 5 may not"}.encode()) },
			want:  rdma.ErrRevoked,
			text:  "user 5 may not",
		},
		{
			name:  "refusal with invalid length",
			serve: func(f server) error { return f.send([]byte{msgRefuse, 1, 0, 255, 255}) },
			want:  rdma.ErrHandshake,
			text:  "refusal",
		},
		{name: "empty message", serve: func(f server) error { return f.send(nil) }, want: rdma.ErrConnLost, text: "hung up"},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			f := newFakeServer(t)
			served := make(chan error, 1)
			fds, maps := resources(t)
			go func() {
				err := f.greet()
				if err == nil {
					err = c.serve(f)
				}
				_ = f.sock.Close()
				served <- err
			}()
			_, err := f.connect(waitTimeout)
			require.NoError(t, <-served)
			require.ErrorIs(t, err, c.want)
			require.ErrorContains(t, err, c.text)
			nowFDs, nowMaps := resources(t)
			require.Equal(t, maps, nowMaps, "leaked mappings")
			require.Equal(t, fds+f.open, nowFDs, "leaked descriptors")
		})
	}
}

func TestSilentServer(t *testing.T) {
	f := newFakeServer(t) // listens but never responds
	_, err := f.connect(50 * time.Millisecond)
	require.ErrorIs(t, err, rdma.ErrTimeout)
}

// An invalid message after the handshake ends the connection without mapping any memory.
func TestHostileMessages(t *testing.T) {
	const id, size = 4, 1 << 16
	good := regionReply{id: id, known: true, size: size}.encode()
	cases := []struct {
		name  string
		serve func(*fakeServer) error
		text  string
	}{
		{
			name:  "unknown type",
			serve: func(f *fakeServer) error { return f.send([]byte{200, 1, 2}) },
			text:  "unknown type 200",
		},
		{name: "second welcome", serve: func(f *fakeServer) error { return f.send(f.welcome()) }, text: "unknown type"},
		{
			name:  "truncated region response",
			serve: func(f *fakeServer) error { return f.send(good[:5], f.file(size, goodSeals, nil)) },
			text:  "truncated",
		},
		{name: "region without memory", serve: func(f *fakeServer) error { return f.send(good) }, text: "0 file descriptors"},
		{
			name: "unknown with memory",
			serve: func(f *fakeServer) error {
				return f.send(regionReply{id: id}.encode(), f.file(size, goodSeals, nil))
			},
			text: "1 file descriptors",
		},
		{
			name: "unsolicited region",
			serve: func(f *fakeServer) error {
				return f.send(regionReply{id: id + 1, known: true, size: size}.encode(), f.file(size, goodSeals, nil))
			},
			text: "unsolicited",
		},
		{
			name:  "region not sealed",
			serve: func(f *fakeServer) error { return f.send(good, f.file(size, 0, nil)) },
			text:  "seals",
		},
		{
			name:  "region smaller than declared",
			serve: func(f *fakeServer) error { return f.send(good, f.file(size/2, goodSeals, nil)) },
			text:  "bytes, want",
		},
		{
			name: "region of another size",
			serve: func(f *fakeServer) error {
				return f.send(regionReply{id: id, known: true, size: size * 2}.encode(), f.file(size*2, goodSeals, nil))
			},
			text: "bytes at the server",
		},
		{
			name:  "drop of an unmapped region",
			serve: func(f *fakeServer) error { return f.send(drop{id: 9, count: 1}.encode()) },
			text:  "which this client has not mapped",
		},
		{
			name:  "truncated drop",
			serve: func(f *fakeServer) error { return f.send(drop{id: 9, count: 1}.encode()[:4]) },
			text:  "truncated",
		},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			f := newFakeServer(t)
			conn := f.welcomed()
			asked := make(chan error, 1)
			go func() {
				var buf [maxMessage]byte
				_, _, err := receive(f.sock, buf[:], 0)
				if err == nil {
					err = c.serve(f)
				}
				asked <- err
			}()
			err := conn.AddRegion(id, size, attr{id: id, size: size, boot: f.a.boot}.encode())
			require.NoError(t, <-asked)
			require.ErrorIs(t, err, rdma.ErrHandshake)
			require.ErrorContains(t, err, c.text)
			awaitDone(t, "connection", conn.Done())
			require.ErrorIs(t, conn.Err(), rdma.ErrHandshake)
			require.False(t, conn.HasRegion(id))
		})
	}
}

// An AddRegion timeout does not end the connection.
func TestAddRegionTimeout(t *testing.T) {
	f := newFakeServer(t)
	conn := f.welcomed()
	conn.timeout = 20 * time.Millisecond
	const size = 1 << 16
	a := attr{id: 4, size: size, boot: f.a.boot}.encode()
	require.ErrorIs(t, conn.AddRegion(4, size, a), rdma.ErrTimeout)
	require.NoError(t, conn.Err())
	// The client still maps the region if the response arrives after AddRegion timed out.
	require.NoError(t, f.send(regionReply{id: 4, known: true, size: size}.encode(), f.file(size, goodSeals, nil)))
	testutil.Eventually(t, "region added", func() bool { return conn.HasRegion(4) })
	require.NoError(t, conn.AddRegion(4, size, a))
}

// If the server records a revocation in the shared connection page but never sends the ID of the
// region to unmap, READs fail after the timeout.
func TestMissingDropMessage(t *testing.T) {
	f := newFakeServer(t)
	conn := f.welcomed()
	const size = 1 << 16
	require.NoError(t, addLate(f, conn, size))
	conn.timeout = 20 * time.Millisecond
	fake := *conn.table.Load()
	fake.state = new(uint64)
	*fake.state = 1
	conn.table.Store(&fake)
	b := benchBatch(rdma.Read{Region: 4, Dst: make([]byte, 8)})
	b.Reset()
	conn.Post(b)
	require.ErrorIs(t, b.Err(), rdma.ErrConnLost)
	require.ErrorContains(t, b.Err(), "revoked region")
}

func addLate(f *fakeServer, c *conn, size int) error {
	served := make(chan error, 1)
	go func() {
		var buf [maxMessage]byte
		_, _, err := receive(f.sock, buf[:], 0)
		if err == nil {
			err = f.send(regionReply{id: 4, known: true, size: uint64(size)}.encode(), f.file(size, goodSeals, nil))
		}
		served <- err
	}()
	err := c.AddRegion(4, uint64(size), attr{id: 4, size: uint64(size), boot: f.a.boot}.encode())
	if served := <-served; served != nil {
		return served
	}
	return err
}
