package write

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/test/framework/memnet"
	"github.com/kvd-io/kvd/test/framework/testutil"
	"github.com/kvd-io/kvd/test/framework/writetest"
)

type handler func(*writetest.Server) error

type fakeKV struct {
	kvdv1.UnimplementedKVServer
	write handler
}

func (f fakeKV) Write(s kvdv1.KV_WriteServer) error {
	return f.write(&writetest.Server{KV_WriteServer: s})
}

type streamFixture struct {
	*Streams
	remote *conn.Remote
}

// startStreams connects to an in-memory server that runs h. If h is nil, the connection is refused.
func startStreams(t *testing.T, h handler) streamFixture {
	var network memnet.Network
	addr := network.FreeAddr()
	if h != nil {
		l, err := network.Listen("tcp", addr)
		require.NoError(t, err)
		server := grpc.NewServer(grpc.StaticStreamWindowSize(64 << 10))
		kvdv1.RegisterKVServer(server, fakeKV{write: h})
		go func() { _ = server.Serve(l) }()
		t.Cleanup(server.Stop)
	}
	pool, err := conn.NewPool(conn.Config{Dialer: network.Dial, ConnectTimeout: time.Second})
	require.NoError(t, err)
	t.Cleanup(pool.Close)
	r, err := pool.Get(addr)
	require.NoError(t, err)
	noJitter := func(uint64) float64 { return 0.5 }
	return streamFixture{NewStreams(t.Context(), new(syncutil.Group), noJitter), r}
}

// put writes a value of the given size with a one-second timeout.
func (f streamFixture) put(ctx context.Context, key string, size int) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	req := &kvdv1.PutRequest{Key: []byte(key), Value: make([]byte, size)}
	_, err := f.Write(ctx, f.remote, &kvdv1.WriteFrame{Op: &kvdv1.WriteFrame_Put{Put: req}})
	return err
}

// settled returns the current stream once all goroutines are idle.
func (f streamFixture) settled() *stream {
	synctest.Wait()
	return f.targets[f.remote].current
}

func TestConnectionRefused(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := startStreams(t, nil)
		for range 3 { // the last two writes fail while the client waits to reopen the stream
			err := f.put(t.Context(), "a", 0)
			require.ErrorIs(t, err, kvd.ErrUnavailable)
			require.False(t, conn.MayHaveApplied(err))
		}
		require.Nil(t, f.settled())
	})
}

func TestInFlightLimit(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		frames, release := make(chan *kvdv1.WriteFrame, 2*maxStreamWrites), make(chan struct{})
		f := startStreams(t, func(s *writetest.Server) error {
			if err := s.SendHeader(nil); err != nil {
				return err
			}
			go func() {
				defer close(frames)
				for frame, err := s.Recv(); err == nil; frame, err = s.Recv() {
					frames <- frame
				}
			}()
			<-release
			for frame := range frames {
				if string(frame.GetPut().GetKey()) == "queued" {
					t.Error("a write reported as not sent reached the server")
				}
				_ = s.Send(&kvdv1.WriteResult{Id: frame.GetId(), Response: &kvdv1.WriteResponse{}})
			}
			return nil
		})
		ctx, cancel := context.WithCancel(t.Context())
		errs := make(chan error)
		for range maxStreamWrites {
			go func() { errs <- f.put(ctx, "sent", 512) }()
		}
		synctest.Wait()
		cancel()
		for range maxStreamWrites {
			err := <-errs
			require.ErrorIs(t, err, context.Canceled)
			require.True(t, conn.MayHaveApplied(err))
		}

		// Writes whose callers gave up still count against the stream's in-flight limit, so the
		// next write times out before it is sent.
		err := f.put(t.Context(), "queued", 0)
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.False(t, conn.MayHaveApplied(err))
		require.Len(t, f.settled().mu.sent, maxStreamWrites)
		require.Empty(t, f.settled().mu.queue)

		close(release)
		require.NoError(t, f.put(t.Context(), "next", 0))
		s := f.settled()
		require.Empty(t, s.mu.sent)
		require.Empty(t, s.mu.queue)
		require.Zero(t, s.mu.bytes)
	})
}

// Flow control must not block a caller beyond its deadline.
func TestServerDoesNotRead(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := startStreams(t, func(s *writetest.Server) error {
			if err := s.SendHeader(nil); err != nil {
				return err
			}
			<-s.Context().Done()
			return nil
		})
		var sent []bool
		for range 4 {
			err := f.put(t.Context(), "a", 200<<10)
			require.ErrorIs(t, err, kvd.ErrUnavailable)
			sent = append(sent, conn.MayHaveApplied(err))
		}
		require.True(t, sent[0])
		require.False(t, sent[3])
		require.Empty(t, f.settled().mu.queue)
	})
}

func TestReopenBackoff(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var streams atomic.Int64
		f := startStreams(t, func(*writetest.Server) error {
			streams.Add(1)
			return status.Error(codes.Unavailable, "injected failure")
		})
		for range 1000 {
			require.ErrorIs(t, f.put(t.Context(), "a", 0), kvd.ErrUnavailable)
			time.Sleep(time.Millisecond)
		}
		// The backoff doubles from 5 ms to 200 ms, so the client opens 10 streams in one second.
		require.EqualValues(t, 10, streams.Load())
	})
}

func TestTimeoutMs(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		require.Zero(t, timeoutMs(t.Context()))
		for left, want := range map[time.Duration]uint32{
			-time.Second: 1, 10 * time.Microsecond: 1, time.Minute: 60_000, 100 * time.Hour: 3_600_000,
		} {
			ctx, cancel := context.WithTimeout(t.Context(), left)
			require.Equal(t, want, timeoutMs(ctx), "%v left", left)
			cancel()
		}
	})
}
