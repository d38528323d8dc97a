package attachment

import (
	"bytes"
	"context"
	"io"
	"math/rand/v2"
	"net"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/zeebo/xxh3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

const hashMethod = "/test/Hash"

// A fixture is a client of a server that returns the hash of each request's bytes.
type fixture struct {
	credentials.TransportCredentials // of the server
	t                                *testing.T
	sender                           Sender
	cc                               *grpc.ClientConn

	receiver atomic.Pointer[Receiver]
	admitted atomic.Int64 // attachments
	reserved atomic.Int64 // bytes
	// onAdmit, if set, can refuse or delay an attachment.
	onAdmit atomic.Pointer[func() error]
}

func (f *fixture) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c, info, err := f.TransportCredentials.ServerHandshake(raw)
	r := NewReceiver(c)
	f.receiver.Store(r)
	return r, info, err
}

func (f *fixture) admit(size int) (func(), error) {
	if hook := f.onAdmit.Load(); hook != nil {
		if err := (*hook)(); err != nil {
			return nil, err
		}
	}
	f.admitted.Add(1)
	f.reserved.Add(int64(size))
	return func() { f.reserved.Add(-int64(size)) }, nil
}

func serveHash(_ any, ctx context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
	claimed := FromContext(ctx)
	defer claimed.Free()
	var req wrapperspb.BytesValue
	if err := decode(&req); err != nil {
		return nil, err
	}
	err := claimed.Merge(ctx, &req)
	return wrapperspb.UInt64(xxh3.Hash(req.GetValue())), err
}

type setup struct {
	plainServer bool // the server does not know attachments
	wrapped     bool // the client's connection is not a bare socket, as with TLS
}

func start(t *testing.T, s setup) *fixture {
	f := &fixture{TransportCredentials: insecure.NewCredentials(), t: t}
	opts := []grpc.ServerOption{grpc.MaxRecvMsgSize(2 * maxFrameBytes)}
	if !s.plainServer {
		claim := func(ctx context.Context, _ *tap.Info) (context.Context, error) {
			return f.receiver.Load().Claim(ctx, f.admit)
		}
		opts = append(opts, grpc.Creds(f), grpc.ReadBufferSize(0), grpc.InTapHandle(claim))
	}
	server := grpc.NewServer(opts...)
	methods := []grpc.MethodDesc{{MethodName: "Hash", Handler: serveHash}}
	server.RegisterService(&grpc.ServiceDesc{ServiceName: "test", Methods: methods}, nil)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)

	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		c, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		if err != nil {
			return nil, err
		}
		// A large attachment must not fit in the socket.
		if err := c.(*net.TCPConn).SetWriteBuffer(64 << 10); err != nil || !s.wrapped {
			return c, err
		}
		return struct{ net.Conn }{c}, nil
	}
	f.sender.TransportCredentials = insecure.NewCredentials()
	f.cc, err = grpc.NewClient("passthrough:///"+l.Addr().String(),
		grpc.WithTransportCredentials(&f.sender), grpc.WithContextDialer(dial), grpc.WithNoProxy())
	require.NoError(t, err)
	t.Cleanup(func() { _ = f.cc.Close() })
	require.NoError(t, f.ping(t.Context()))
	return f
}

func (f *fixture) ping(ctx context.Context) error {
	return f.cc.Invoke(ctx, hashMethod, &wrapperspb.BytesValue{}, &wrapperspb.UInt64Value{})
}

// send makes a call. If that succeeds, the server must have received the right bytes.
func (f *fixture) send(ctx context.Context, parts ...[]byte) error {
	var req wrapperspb.BytesValue
	var resp wrapperspb.UInt64Value
	err := f.sender.Invoke(ctx, f.cc, hashMethod, &req, &resp, Field{Name: "value", Parts: parts})
	require.Empty(f.t, req.GetValue())
	if err == nil {
		require.Equal(f.t, xxh3.Hash(bytes.Join(parts, nil)), resp.GetValue())
	}
	return err
}

func randomBytes(size int) []byte {
	b := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(b)
	return b
}

func TestFieldsArriveIntactBetweenOtherCalls(t *testing.T) {
	data := randomBytes(maxFieldBytes + 1)
	sizes := []int{minFieldBytes, 0, 1, minFieldBytes - 1, minFieldBytes, 300 << 10, maxFieldBytes + 1, maxFieldBytes}
	for _, c := range []struct {
		name     string
		setup    setup
		attached int64
	}{
		{name: "socket", attached: 3},
		{name: "wrapped socket", setup: setup{wrapped: true}, attached: 3},
		{name: "server without attachments", setup: setup{plainServer: true}, attached: 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := start(t, c.setup)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			pingErr := make(chan error, 1)
			go func() {
				var err error
				for err == nil {
					err = f.ping(ctx)
				}
				pingErr <- err
			}()
			rng := rand.New(rand.NewPCG(1, 1))
			for _, size := range sizes {
				var parts [][]byte
				for rest := data[len(data)-size:]; len(rest) > 0; {
					n := min(rng.IntN(1<<rng.IntN(18)), len(rest))
					parts = append(parts, rest[:n])
					rest = rest[n:]
				}
				require.NoError(t, f.send(ctx, parts...))
			}
			cancel()
			require.Equal(t, codes.Canceled, status.Code(<-pingErr))
			require.Equal(t, c.attached, f.admitted.Load())
			require.Zero(t, f.reserved.Load())
		})
	}
}

func TestRefusedAttachmentFailsOnlyItsRequest(t *testing.T) {
	f := start(t, setup{})
	data := randomBytes(100 << 10)
	require.NoError(t, f.send(t.Context(), data))
	f.onAdmit.Store(new(func() error { return status.Error(codes.ResourceExhausted, "overloaded") }))
	require.Equal(t, codes.ResourceExhausted, status.Code(f.send(t.Context(), data)))

	f.onAdmit.Store(nil)
	require.NoError(t, f.send(t.Context(), data))
	require.Zero(t, f.admitted.Load(), "the request after a failure is sent whole")
	require.NoError(t, f.send(t.Context(), data))
	require.EqualValues(t, 1, f.admitted.Load())
}

func TestCancelEndsAnAttachmentThatTheServerDoesNotRead(t *testing.T) {
	f := start(t, setup{})
	require.NoError(t, f.send(t.Context(), randomBytes(minFieldBytes)))
	ctx, cancel := context.WithCancel(t.Context())
	returned, resume := context.WithCancel(t.Context())
	f.onAdmit.Store(new(func() error {
		cancel()
		<-returned.Done()
		return nil
	}))
	require.Equal(t, codes.Canceled, status.Code(f.send(ctx, make([]byte, maxFieldBytes))))
	resume()
	testutil.Eventually(t, "the reservation ends", func() bool {
		return f.admitted.Load() == 1 && f.reserved.Load() == 0
	})
	require.Equal(t, codes.Unavailable, status.Code(f.ping(t.Context())), "the connection is not reopened")
}

// A recordedConn returns what a client has sent.
type recordedConn struct {
	net.Conn
	sent io.Reader
}

func (c recordedConn) Read(p []byte) (int, error) { return c.sent.Read(p) }

func TestReceiverRejectsUnexpectedAttachments(t *testing.T) {
	empty := []byte{0, 0, 0, frameType, 0, 0, 0, 0, 0}
	for _, c := range []struct {
		name   string
		frames []byte
		agreed bool
	}{
		{name: "before an authenticated request", frames: []byte{0, 0, 1, frameType, 0, 0, 0, 0, 0}},
		{name: "too large", frames: []byte{maxFrameBytes >> 16, 0, 1, frameType, 0, 0, 0, 0, 0}, agreed: true},
		{name: "empty twice", frames: bytes.Repeat(empty, 2)},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := NewReceiver(recordedConn{sent: bytes.NewReader(append(make([]byte, prefaceSize), c.frames...))})
			if c.agreed {
				r.admit = new(fixture).admit
			}
			_, err := io.ReadAll(r)
			require.ErrorIs(t, err, errUnexpected)
		})
	}
}
