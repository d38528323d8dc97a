//go:build linux

package agent

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// bufferSize is the size of each connection's shared buffer.
const bufferSize = 4096

// A testAgent is a running agent and its cluster.
type testAgent struct {
	addr     *net.UnixAddr
	endpoint string
}

func startAgent(t *testing.T) *testAgent {
	endpoint := startNode(t)
	l, err := net.ListenUnix("unix", &net.UnixAddr{Net: "unix"}) // Linux chooses an abstract address.
	require.NoError(t, err)
	var serving sync.WaitGroup
	serving.Go(func() { Serve(l) })
	t.Cleanup(func() {
		_ = l.Close() // An idle agent has closed it.
		serving.Wait()
	})
	return &testAgent{addr: l.Addr().(*net.UnixAddr), endpoint: endpoint}
}

// A pythonConn is Python's end of a connection.
type pythonConn struct {
	*net.UnixConn
	t       *testing.T
	backend any    // the ID that the agent has reported
	shared  []byte // the buffer in slot 0
}

func (a *testAgent) dial(t *testing.T) *pythonConn {
	c, err := net.DialUnix("unix", nil, a.addr)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	require.NoError(t, c.SetDeadline(time.Now().Add(testutil.WaitTimeout)))
	return &pythonConn{UnixConn: c, t: t}
}

func (a *testAgent) helloArgs(t *testing.T, namespace, owner string) string {
	s := settings{Endpoints: a.endpoint, Namespace: namespace, Timeout: testutil.WaitTimeout}
	args, err := json.Marshal(map[string]any{"protocol": compat.Agent.Max, "settings": s, "owner": owner})
	require.NoError(t, err)
	return string(args)
}

// connect returns a connection of the Python client called owner, with a shared buffer.
func (a *testAgent) connect(t *testing.T, owner string) *pythonConn {
	p := a.dial(t)
	p.backend = p.mustCall(opHello, a.helloArgs(t, "default", owner)).Result.(map[string]any)["backend"]

	p.send(opMap, strconv.Itoa(bufferSize))
	const descriptorSize = 4
	control := make([]byte, unix.CmsgSpace(descriptorSize))
	_, _, _, _, err := p.ReadMsgUnix(make([]byte, 1), control)
	require.NoError(t, err)
	require.Nil(t, p.receive().Error)
	messages, err := unix.ParseSocketControlMessage(control)
	require.NoError(t, err)
	fds, err := unix.ParseUnixRights(&messages[0])
	require.NoError(t, err)
	require.ErrorIs(t, unix.Ftruncate(fds[0], 0), unix.EPERM, "a shorter buffer would crash the agent")
	p.shared, err = unix.Mmap(fds[0], 0, bufferSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	require.NoError(t, errors.Join(err, unix.Close(fds[0])))
	t.Cleanup(func() { _ = unix.Munmap(p.shared) })
	return p
}

func (p *pythonConn) send(o op, fields ...string) {
	_, err := p.Write(encodeRequest(o, "", fields...))
	require.NoError(p.t, err)
}

// receive returns the next part of a response, with only the body in buf.
func (p *pythonConn) receive() response {
	var lengths struct{ Body, Trailer uint32 }
	require.NoError(p.t, binary.Read(p, binary.NativeEndian, &lengths))
	data, err := readInto(nil, p, int(lengths.Body+lengths.Trailer))
	require.NoError(p.t, err)
	r := response{buf: data[:lengths.Body]}
	if lengths.Trailer > 0 {
		require.NoError(p.t, json.Unmarshal(data[lengths.Body:], &r))
	}
	return r
}

func (p *pythonConn) call(o op, fields ...string) response {
	p.send(o, fields...)
	return p.receive()
}

func (p *pythonConn) mustCall(o op, fields ...string) response {
	p.t.Helper()
	r := p.call(o, fields...)
	require.Nil(p.t, r.Error)
	require.Empty(p.t, r.Failures)
	return r
}

// get returns the value of each key, or the class of its exception.
func (p *pythonConn) get(keys ...string) (values []string) {
	r := p.call(opGet, append([]string{""}, keys...)...)
	spans := make([]struct{ Start, End uint64 }, len(keys))
	_, err := binary.Decode(r.buf, binary.NativeEndian, spans)
	require.NoError(p.t, err)
	for _, span := range spans {
		values = append(values, string(p.shared[span.Start:span.End]))
	}
	for _, f := range r.Failures {
		values[f.Index] = f.Class
	}
	return values
}

func (p *pythonConn) startWriting(key, data string) {
	p.mustCall(opCreate, "{}", key)
	p.mustCall(opWrite, fmt.Sprintf(`{"start":1,"size":%d}`, copy(p.shared[1:], data)))
}

func TestKeysOfABatchFailOneByOne(t *testing.T) {
	p := startAgent(t).connect(t, "client")
	p.mustCall(opPut, "{}", "a", "first", "b", "second", "large", strings.Repeat("x", bufferSize+1))
	require.Equal(t, []string{"first", "NotFoundError", "second", "TooSmallError"}, p.get("a", "missing", "b", "large"))
}

func TestPutFromSharedMemory(t *testing.T) {
	p := startAgent(t).connect(t, "client")
	copy(p.shared, "firstsecond")
	p.mustCall(opPut, `{"sizes":[5,0,6]}`, "a", "empty", "b")
	require.Equal(t, []string{"first", "", "second"}, p.get("a", "empty", "b"))

	for _, sizes := range []string{"[1]", "[-1,1]", fmt.Sprintf("[1,%d]", bufferSize)} {
		require.NotNil(t, p.call(opPut, `{"sizes":`+sizes+"}", "c", "d").Error, sizes)
	}
	require.Equal(t, []string{"NotFoundError", "NotFoundError"}, p.get("c", "d"))
}

func TestLongListingArrivesInParts(t *testing.T) {
	const keySize = 2000
	p := startAgent(t).connect(t, "client")
	fields := []string{"{}"}
	var want []byte
	for i := 0; len(want) < partSize+keySize; i++ {
		key := fmt.Sprintf("%0*d", keySize, i)
		fields = append(fields, key, "value")
		want = append(want, key+"\x00"...)
	}
	p.mustCall(opPut, fields...)

	first := p.mustCall(opList, `{"keys_only":true}`)
	require.True(t, first.More)
	last := p.receive()
	require.False(t, last.More)
	require.True(t, bytes.Equal(want, slices.Concat(first.buf, last.buf)))
}

func TestOpenFileBelongsToItsClient(t *testing.T) {
	const read = `{"handle":1,"offset":4,"size":5}`
	a := startAgent(t)
	opener := a.connect(t, "client")
	sibling := a.connect(t, "client")
	opener.mustCall(opPut, "{}", "f", "the value")
	opener.mustCall(opOpen, `{"handle":1}`, "f")
	require.NoError(t, opener.Close())

	require.Equal(t, "reopen", a.connect(t, "another client").mustCall(opRead, read).Result)
	sibling.mustCall(opRead, read)
	require.Equal(t, "value", unix.ByteSliceToString(sibling.shared))
	sibling.mustCall(opClose, "1")
	require.Equal(t, "reopen", sibling.mustCall(opRead, read).Result)
}

// Python takes the end of the connection as proof that nothing writes to its tensor anymore.
func TestCanceledFillKeepsItsConnectionUntilItHasStopped(t *testing.T) {
	canceled, stop := make(chan struct{}), make(chan struct{})
	fill := handlers[opFill]
	t.Cleanup(func() { handlers[opFill] = fill })
	handlers[opFill] = func(c *conn, ctx context.Context) error {
		return c.withSegment(ctx, 1, func(*buffer) error {
			<-ctx.Done()
			close(canceled)
			<-stop
			return ctx.Err()
		})
	}
	p := startAgent(t).connect(t, "client")
	require.True(t, p.mustCall(opFill, "").More)
	p.sendSegment(unix.F_SEAL_SHRINK)
	require.NoError(t, p.CloseWrite())
	<-canceled

	require.NoError(t, p.SetReadDeadline(time.Now().Add(50*time.Millisecond)))
	_, err := p.Read(make([]byte, 1))
	close(stop)
	require.ErrorIs(t, err, os.ErrDeadlineExceeded)
	require.NoError(t, p.SetReadDeadline(time.Now().Add(testutil.WaitTimeout)))
	_, err = io.ReadAll(p)
	require.NoError(t, err)
}

func TestFillStaysWithinASegmentThatCannotShrink(t *testing.T) {
	p := startAgent(t).connect(t, "client")
	p.mustCall(opPut, "{}", "key", "value")
	const args = `{"handle":1,"start":1,"size":%d}`
	require.True(t, p.mustCall(opFill, fmt.Sprintf(args, 5), "key").More)
	p.sendSegment(0)
	require.NotNil(t, p.receive().Error)

	require.True(t, p.mustCall(opFill, fmt.Sprintf(args, 5), "key").More)
	p.sendSegment(unix.F_SEAL_SHRINK)
	require.Nil(t, p.receive().Error)
	require.False(t, p.mustCall(opFill, fmt.Sprintf(args, 5), "key").More, "the segment is still mapped")
	require.Equal(t, "InvalidError", p.call(opFill, fmt.Sprintf(args, os.Getpagesize()), "key").Error.Class)
}

// sendSegment sends the descriptor of a new segment of one page.
func (p *pythonConn) sendSegment(seals int) {
	fd, err := unix.MemfdCreate("segment", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	require.NoError(p.t, err)
	defer func() { _ = unix.Close(fd) }()
	require.NoError(p.t, unix.Ftruncate(fd, int64(os.Getpagesize())))
	_, err = unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, seals)
	require.NoError(p.t, err)
	_, _, err = p.WriteMsgUnix([]byte{0}, unix.UnixRights(fd), nil)
	require.NoError(p.t, err)
}

func TestDisconnectEndsTheRequestTheWriterAndTheLock(t *testing.T) {
	a := startAgent(t)
	killed := a.connect(t, "killed")
	survivor := a.connect(t, "survivor")
	killed.startWriting("checkpoint", "half")
	killed.mustCall(opLock, "{}", "lock")
	killed.send(opWait, "{}", "never written")
	require.Equal(t, "LockedError", survivor.call(opLock, "{}", "lock").Error.Class)

	require.NoError(t, killed.Close())
	survivor.send(opLock, `{"blocking":true}`, "lock")
	survivor.awaitLock()
	require.Equal(t, []string{"NotFoundError"}, survivor.get("checkpoint"))
}

// awaitLock answers the agent's pings until it has taken the requested lock.
func (p *pythonConn) awaitLock() {
	resp := p.receive()
	for resp.More {
		_, err := p.Write([]byte{0})
		require.NoError(p.t, err)
		resp = p.receive()
	}
	require.Nil(p.t, resp.Error)
}

func TestSuspendedWaiterIsPassedOver(t *testing.T) {
	a := startAgent(t)
	suspended := a.connect(t, "suspended")
	next := a.connect(t, "next")
	suspended.send(opLock, `{"blocking":true}`, "lock")
	require.True(t, suspended.receive().More, "the agent must ask before it takes the lock")
	next.send(opLock, `{"blocking":true}`, "lock")
	next.awaitLock()

	_, err := suspended.Write([]byte{0})
	require.NoError(t, err)
	next.mustCall(opUnlock, "")
	suspended.awaitLock()
}

func TestBadRequestsAffectOnlyTheirConnection(t *testing.T) {
	a := startAgent(t)
	bystander := a.connect(t, "bystander")
	bystander.startWriting("checkpoint", "data")

	p := a.dial(t)
	require.Equal(t, "IncompatibleError", p.call(opHello, `{"protocol": 99, "settings": []}`).Error.Class)
	require.Equal(t, "IncompatibleError", p.call(opHello, `{"protocol": 6}`).Error.Class, "the package of kvd 0.2")
	require.Equal(t, "UnknownNamespaceError", p.call(opHello, a.helloArgs(t, "misspelled", "client")).Error.Class)
	p.send(opGet, "", "key")
	_, err := p.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF, "a request needs a successful hello")

	p = a.connect(t, "client")
	require.Equal(t, "InvalidError", p.call(opCommit, "").Error.Class, "the connection has no writer")
	p.startWriting("other", "data")
	require.Equal(t, "InvalidError", p.call(opWrite, fmt.Sprintf(`{"start":1,"size":%d}`, bufferSize)).Error.Class)

	bystander.mustCall(opCommit, "")
	require.Equal(t, []string{"data"}, p.get("checkpoint"))
}

func TestConcurrentConnectionsShareABackend(t *testing.T) {
	const workers, rounds = 4, 10
	a := startAgent(t)
	first := a.connect(t, "client")
	first.mustCall(opPut, "{}", "dataset", "sample")
	first.mustCall(opOpen, `{"handle":1}`, "dataset")
	work := func(t *testing.T) {
		for round := range rounds {
			p := a.connect(t, "client")
			require.Equal(t, first.backend, p.backend)
			p.mustCall(opRead, `{"handle":1,"size":6}`)
			require.Equal(t, "sample", unix.ByteSliceToString(p.shared))

			value := fmt.Sprint(t.Name(), round)
			p.startWriting(t.Name(), value)
			p.mustCall(opCommit, "")
			require.Equal(t, []string{value}, p.get(t.Name()))
			p.mustCall(opAdd, `{"delta":1}`, "counter")
			p.mustCall(opStats, "")
			require.NoError(t, p.Close())
		}
	}
	var running sync.WaitGroup
	for worker := range workers {
		running.Go(func() { t.Run(fmt.Sprint("worker ", worker), work) })
	}
	running.Wait()
	require.EqualValues(t, workers*rounds, first.mustCall(opAdd, `{"delta":0}`, "counter").Result)
}

// A running job may start this agent after its package has been replaced.
func TestPreviousPackage(t *testing.T) {
	a := startAgent(t)
	s := settings{Endpoints: a.endpoint, Namespace: "default", Timeout: testutil.WaitTimeout}
	args, err := json.Marshal(map[string]any{"protocol": compat.Agent.Min, "settings": s})
	require.NoError(t, err)
	p := a.dial(t)
	p.mustCall(opHello, string(args))
	require.EqualValues(t, 3, p.mustCall(opAdd, `{"delta":3}`, "counter").Result)
}
