package client

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/writer"
)

// script makes serve handle every write stream.
func (f *fixture) script(serve func(n *fakeNode, stream kvdv1.KV_WriteServer) error) {
	f.locked(func() { f.onStream = serve })
}

// first makes serve handle only the next write stream.
func (f *fixture) first(serve func(n *fakeNode, stream kvdv1.KV_WriteServer) error) {
	served := false
	f.script(func(n *fakeNode, stream kvdv1.KV_WriteServer) error {
		n.c.mu.Lock()
		again := served
		served = true
		n.c.mu.Unlock()
		if again {
			return n.serveWrites(stream)
		}
		return serve(n, stream)
	})
}

// leaderRemote returns the connection to the leader of shard 1.
func (f *fixture) leaderRemote(t testing.TB) *conn.Remote {
	r, err := f.c.pool.Get(f.nodes[0].addr)
	require.NoError(t, err)
	return r
}

func putFrame(key string, value []byte) *kvdv1.WriteFrame {
	return &kvdv1.WriteFrame{Op: &kvdv1.WriteFrame_Put{Put: &kvdv1.PutRequest{NamespaceId: 1, Key: []byte(key), Value: value}}}
}

// Concurrent writes share one stream and receive their own results in any order.
func TestWriteResultsOutOfOrder(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
	const n = 5
	f.script(func(node *fakeNode, stream kvdv1.KV_WriteServer) error {
		var frames []*kvdv1.WriteFrame
		for range n {
			frame, err := stream.Recv()
			if err != nil {
				return err
			}
			if ms := frame.GetTimeoutMs(); ms == 0 || ms > 2000 {
				t.Errorf("frame timeout = %d ms, want at most ConnectTimeout", ms)
			}
			frames = append(frames, frame)
		}
		for i := range frames {
			if err := stream.Send(node.frame(frames[n-1-i])); err != nil {
				return err
			}
		}
		_, err := stream.Recv()
		return err
	})
	ctx := ctxFor(t, time.Minute)
	var wg sync.WaitGroup
	versions := make([]uint64, n)
	for i := range n {
		wg.Go(func() {
			v, err := f.c.Put(ctx, fmt.Appendf(nil, "key %d", i), fmt.Appendf(nil, "value %d", i))
			if err != nil {
				t.Error(err)
			}
			versions[i] = v
		})
	}
	wg.Wait()
	f.locked(func() {
		require.Equal(t, 1, f.streams)
		for i, v := range versions {
			require.Equal(t, v, f.data[fmt.Sprint("key ", i)].version)
		}
	})
}

// The way a stream ends determines whether its pending writes may have been applied.
func TestBrokenStream(t *testing.T) {
	notReady := failWith(codes.Unavailable, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_READY})
	for _, c := range []struct {
		name      string
		refuse    bool // end the stream before accepting it
		apply     bool // apply the frame but send no result
		end       error
		ambiguous bool
		class     error
	}{
		{name: "connection lost after apply", apply: true, end: status.Error(codes.Unavailable, "transport is closing"), ambiguous: true, class: ErrUnavailable},
		{name: "connection lost before apply", end: status.Error(codes.Unavailable, "transport is closing"), ambiguous: true, class: ErrUnavailable},
		{name: "closed without an error", end: nil, ambiguous: true, class: ErrUnavailable},
		{name: "graceful shutdown", end: notReady, class: ErrUnavailable},
		{name: "refused: denied", refuse: true, end: status.Error(codes.PermissionDenied, "no"), class: ErrDenied},
		{name: "refused: not ready", refuse: true, end: notReady, class: ErrUnavailable},
		{name: "refused by a proxy", refuse: true, end: status.Error(codes.Unavailable, "proxy"), ambiguous: true, class: ErrUnavailable},
		// These errors end an accepted stream, so they may concern a different frame.
		{name: "another frame was malformed", end: status.Error(codes.InvalidArgument, "id 0"), ambiguous: true, class: ErrUnavailable},
		{name: "another frame was too large", end: status.Error(codes.ResourceExhausted, "large"), ambiguous: true, class: ErrUnavailable},
		{name: "unimplemented after accepting", apply: true, end: status.Error(codes.Unimplemented, "?"), ambiguous: true, class: ErrUnavailable},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
			serve := func(n *fakeNode, stream kvdv1.KV_WriteServer) error {
				if c.refuse {
					// Wait for the frame so that the client counts it as sent.
					_, _ = stream.Recv()
					return c.end
				}
				if err := stream.SendHeader(nil); err != nil {
					return err
				}
				frame, err := stream.Recv()
				if err != nil {
					return err
				}
				if c.apply {
					n.frame(frame)
				}
				return c.end
			}
			f.script(serve)
			r := f.leaderRemote(t)
			_, err := f.c.writes.Write(ctxFor(t, time.Minute), r, putFrame("a", nil))
			require.ErrorIs(t, err, c.class)
			require.Equal(t, c.ambiguous, conn.MayHaveApplied(err), "%v", err)
			require.NotContains(t, err.Error(), "\n")

			// Put retries with deduplication, so it succeeds and is applied once.
			if c.class == ErrDenied {
				return
			}
			f.first(serve)
			before := uint64(0)
			f.locked(func() { before = f.index[1] })
			v, err := f.c.Put(ctxFor(t, time.Minute), []byte("b"), []byte("1"), IfAbsent())
			require.NoError(t, err)
			f.locked(func() { require.Equal(t, before+1, f.index[1], "applied once") })
			require.Equal(t, before+1, v)

			// With NoWriter, an ambiguous write is not retried.
			f.resetWriteStreams()
			f.first(serve)
			_, err = f.c.Put(ctxFor(t, time.Minute), []byte("c"), []byte("1"), NoWriter())
			if c.ambiguous {
				require.ErrorIs(t, err, ErrOutcomeUnknown)
			} else {
				require.NoError(t, err)
			}
		})
	}
}

// The caller may reuse the value as soon as Put returns, even if the frame was queued.
func TestPutDoesNotRetainValue(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
	var wg sync.WaitGroup
	for w := range 8 {
		wg.Go(func() {
			value := make([]byte, 16<<10) // large enough that some frames are queued
			for i := range 20 {
				ctx, cancel := context.WithTimeout(context.Background(), time.Duration(i%4+1)*time.Millisecond)
				_, _ = f.c.Put(ctx, fmt.Appendf(nil, "key %d", w), value)
				cancel()
				for j := range value {
					value[j]++
				}
			}
		})
	}
	wg.Wait()
	f.locked(func() {
		for key, v := range f.data {
			for _, b := range v.value {
				require.Equal(t, v.value[0], b, "%s is torn", key)
			}
		}
	})
}

func TestCloseWhileWaiting(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
	read := make(chan struct{})
	f.script(func(_ *fakeNode, stream kvdv1.KV_WriteServer) error {
		if _, err := stream.Recv(); err != nil {
			return err
		}
		close(read)
		<-stream.Context().Done()
		return stream.Context().Err()
	})
	done := make(chan error, 1)
	go func() {
		_, err := f.c.Put(ctxFor(t, time.Minute), []byte("a"), nil)
		done <- err
	}()
	<-read
	require.NoError(t, f.c.Close())
	err := <-done
	require.ErrorIs(t, err, ErrOutcomeUnknown, "the write was already sent")
	_, err = f.c.Put(ctxFor(t, time.Second), []byte("a"), nil)
	require.ErrorIs(t, err, ErrClosed)
}

// Each write is conditional on the previous one, so a lost or duplicated write causes a conflict.
func TestWritersOnBreakingStreams(t *testing.T) {
	f := start(t, fakeOptions{shards: 2}, netOptions{sync: true}, nil)
	f.script(func(n *fakeNode, stream kvdv1.KV_WriteServer) error {
		if err := stream.SendHeader(nil); err != nil {
			return err
		}
		var writes sync.WaitGroup
		defer writes.Wait()
		var sending sync.Mutex
		lost := false
		for range 100 {
			frame, err := stream.Recv()
			if err != nil {
				return err
			}
			writes.Go(func() {
				r := n.frame(frame)
				sending.Lock()
				defer sending.Unlock()
				if !lost {
					_ = stream.Send(r) // the client may be gone
				}
			})
		}
		sending.Lock()
		lost = true // in-flight writes are applied but get no result
		sending.Unlock()
		return status.Error(codes.Unavailable, "transport is closing")
	})
	ctx := ctxFor(t, 60*time.Second)
	var wg sync.WaitGroup
	for w := range 64 {
		wg.Go(func() {
			key := fmt.Appendf(nil, "key %d", w)
			value := []byte(strings.Repeat("v", 1+w*8))
			if w == 0 {
				value = make([]byte, 100<<10)
			}
			v, err := f.c.Put(ctx, key, value, IfAbsent())
			for i := 0; i < 20 && err == nil; i++ {
				v, err = f.c.Put(ctx, key, value, IfVersion(v))
			}
			if err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	f.locked(func() {
		require.Greater(t, f.streams, 3)
		require.EqualValues(t, 2*10+64*21, f.index[1]+f.index[2], "each write must be applied exactly once")
	})
}

// BenchmarkPut measures client and gRPC overhead against a node that does no work.
func BenchmarkPut(b *testing.B) {
	f := start(b, fakeOptions{}, netOptions{sync: true}, nil)
	done := &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: 1, Applied: 1}
	f.onPutDo(func(*fakeNode, *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) { return done, nil })
	ctx := context.Background()
	key, value := []byte("a"), make([]byte, 1024)
	b.ReportAllocs()
	for b.Loop() {
		if _, err := f.c.Put(ctx, key, value); err != nil {
			b.Fatal(err)
		}
	}
}

// resetWriteStreams makes the next write open a new stream.
func (f *fixture) resetWriteStreams() { f.c.writes = writer.NewStreams(f.c.ctx, &f.c.tasks) }

func TestWriteTimeoutIsAmbiguous(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
	f.script(func(_ *fakeNode, stream kvdv1.KV_WriteServer) error {
		<-stream.Context().Done()
		return stream.Context().Err()
	})
	_, err := f.c.Put(ctxFor(t, time.Second), []byte("a"), nil)
	require.ErrorIs(t, err, ErrOutcomeUnknown)
}
