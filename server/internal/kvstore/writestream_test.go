package kvstore_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"runtime/pprof"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
	"github.com/kvd-io/kvd/test/framework/writetest"
)

// drainResults returns the remaining results and the stream's status.
func drainResults(w *servertest.WriteStream) (results []*kvdv1.WriteResult, err error) {
	for {
		r, err := w.Stream.Recv()
		if err != nil {
			return results, err
		}
		results = append(results, r)
	}
}

func putOf(key, value string) *kvdv1.PutRequest {
	return &kvdv1.PutRequest{NamespaceId: 1, Key: []byte(key), Value: []byte(value)}
}

func requireApplied(t testing.TB, r *kvdv1.WriteResult) {
	t.Helper()
	require.Equal(t, applied, r.GetResponse().GetOutcome(), "%v", r)
}

// streamGoroutines counts the write stream goroutines in the whole process, so its callers must not
// be parallel tests.
func streamGoroutines(t testing.TB) int {
	var b bytes.Buffer
	require.NoError(t, pprof.Lookup("goroutine").WriteTo(&b, 2))
	return bytes.Count(b.Bytes(), []byte(".(*writeStream).receive(")) + bytes.Count(b.Bytes(), []byte(".kvService.Write("))
}

// The puts and deletes of one message join one Raft batch, and so keep their order.
func TestWriteStreamBatchesDeletes(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const writes = 200
		c := servertest.StartAlone(t, 1)
		_, err := c.Put("other", "value", nil)
		require.NoError(t, err)
		stream, err := c.KVClient(0).Write(servertest.Context(t))
		require.NoError(t, err)
		message := &kvdv1.WriteFrames{}
		for id := uint64(1); id < writes; id += 2 {
			remove := &kvdv1.DeleteRequest{NamespaceId: 1, Key: []byte("key")}
			message.Frames = append(message.Frames,
				&kvdv1.WriteFrame{Id: id, Op: &kvdv1.WriteFrame_Put{Put: putOf("key", "value")}},
				&kvdv1.WriteFrame{Id: id + 1, Op: &kvdv1.WriteFrame_Delete{Delete: remove}})
		}
		require.NoError(t, stream.Send(message))
		for received := 0; received < writes; {
			results, err := stream.Recv()
			require.NoError(t, err)
			for _, r := range results.GetResults() {
				requireApplied(t, r)
				received++
			}
		}
	})
}

// Streamed and unary writes return the same outcomes, codes, reasons and messages.
func TestWriteStreamMatchesUnary(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 2, func(cfg *server.Config) { cfg.MaxInlineBytes = 1000 })
		ctx := servertest.Context(t)
		_, err := c.Put("key", "value", nil)
		require.NoError(t, err)
		leader := c.LeaderOf(c.ShardOf([]byte("key")))
		both := &kvdv1.Precondition{IfAbsent: true, IfVersion: 1}
		absent := &kvdv1.Precondition{IfAbsent: true}
		for name, req := range map[string]proto.Message{
			"conflict": &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("key"), Precondition: absent},
			"expired writer": &kvdv1.PutRequest{
				NamespaceId: 1, Key: []byte("key"), Writer: &kvdv1.WriterStamp{WriterId: 77, Sequence: 1},
			},
			"delete conflict": &kvdv1.DeleteRequest{
				NamespaceId: 1, Key: []byte("key"), Precondition: &kvdv1.Precondition{IfVersion: 1 << 40},
			},
			"unknown namespace": &kvdv1.PutRequest{NamespaceId: 99, Key: []byte("key")},
			"no key":            &kvdv1.PutRequest{NamespaceId: 1},
			"long key":          &kvdv1.DeleteRequest{NamespaceId: 1, Key: make([]byte, layout.MaxKeySize+1)},
			"large value":       &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("key"), Value: make([]byte, 1001)},
			"contradiction":     &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("key"), Precondition: both},
			"no sequence": &kvdv1.DeleteRequest{
				NamespaceId: 1, Key: []byte("key"), Writer: &kvdv1.WriterStamp{WriterId: 5},
			},
			"delete if absent": &kvdv1.DeleteRequest{NamespaceId: 1, Key: []byte("key"), Precondition: absent},
		} {
			for node := range c.Nodes {
				w := c.OpenWriteStream(node)
				w.Send(math.MaxUint64, req)
				got := w.Recv()
				require.EqualValues(t, uint64(math.MaxUint64), got.GetId())
				var resp *kvdv1.WriteResponse
				var err error
				if put, ok := req.(*kvdv1.PutRequest); ok {
					resp, err = c.KVClient(node).Put(ctx, put)
				} else {
					resp, err = c.KVClient(node).Delete(ctx, req.(*kvdv1.DeleteRequest))
				}
				st := status.Convert(err)
				require.EqualValues(t, st.Code(), got.GetCode(), name)
				require.Equal(t, st.Message(), got.GetMessage(), name)
				require.Equal(t, resp.GetOutcome(), got.GetResponse().GetOutcome(), name)
				require.Equal(t, resp.GetVersion(), got.GetResponse().GetVersion(), name)
				if err != nil {
					require.Nil(t, got.GetResponse(), name)
					want := servertest.RequireReason(t, err, got.GetDetail().GetReason(), name)
					require.True(t, proto.Equal(want, got.GetDetail()), name)
				} else {
					require.Equal(t, leader, node, name)
				}
				w.Cancel()
			}
		}

		// Each concurrent write gets a result with its own ID.
		w := c.OpenWriteStream(leader)
		const n = 200
		for i := range uint64(n) {
			w.Send(i+1, &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("key"), Value: fmt.Append(nil, i)})
		}
		versions := map[uint64]uint64{}
		for range n {
			r := w.Recv()
			requireApplied(t, r)
			require.NotNil(t, r.GetResponse().GetLocation())
			versions[r.GetResponse().GetVersion()] = r.GetId()
		}
		require.Len(t, versions, n)
		g, err := c.Get("key")
		require.NoError(t, err)
		require.Equal(t, fmt.Sprint(versions[g.GetVersion()]-1), string(g.GetValue()))
		w.Send(1, &kvdv1.DeleteRequest{NamespaceId: 1, Key: []byte("key")})
		requireApplied(t, w.Recv())
		w.Send(1, &kvdv1.DeleteRequest{NamespaceId: 1, Key: []byte("key")})
		require.Equal(t, notFound, w.Recv().GetResponse().GetOutcome())

		require.Equal(t, float64(n+1+1), rpcCount(t, c.Nodes[leader], "OK")-3,
			"excluding the three successful RPCs in the table")
		require.Positive(t, rpcCount(t, c.Nodes[leader], codes.InvalidArgument.String()))
	})
}

// rpcCount returns the number of streamed writes that n completed with the given status code.
func rpcCount(t testing.TB, n *servertest.Node, code string) (count float64) {
	families, err := n.Metrics.Gather()
	require.NoError(t, err)
	for _, f := range families {
		for _, m := range f.GetMetric() {
			labels := map[string]string{}
			for _, l := range m.GetLabel() {
				labels[l.GetName()] = l.GetValue()
			}
			if f.GetName() == "kvd_rpc_total" && labels["method"] == "/kvd.v1.KV/Write" && labels["code"] == code {
				count += m.GetCounter().GetValue()
			}
		}
	}
	return count
}

// An empty frame or an invalid ID does not affect the other writes on a stream.
func TestWriteStreamMalformed(t *testing.T) {
	c := servertest.Start(t, 1, 1)
	c.LeaderOf(1)
	w := c.OpenWriteStream(0)
	w.Send(1, nil)
	r := w.Recv()
	require.EqualValues(t, 1, r.GetId())
	require.EqualValues(t, codes.InvalidArgument, r.GetCode())
	require.Equal(t, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, r.GetDetail().GetReason())
	w.Send(1, putOf("a", "1"))
	requireApplied(t, w.Recv())

	// The two writes share a message, so that the first is still in flight when the second arrives.
	first := &kvdv1.WriteFrame{Id: 2, Op: &kvdv1.WriteFrame_Put{Put: putOf("a", "2")}}
	second := &kvdv1.WriteFrame{Id: 2, Op: &kvdv1.WriteFrame_Put{Put: putOf("a", "3")}}
	require.NoError(t, w.Stream.Send(first, second))
	results, err := drainResults(w)
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	require.Len(t, results, 1, "a write in flight must get its result before the stream ends")
	requireApplied(t, results[0])
	g, err := c.Get("a")
	require.NoError(t, err)
	require.Equal(t, "2", string(g.GetValue()))

	w = c.OpenWriteStream(0)
	w.Send(0, putOf("a", "4"))
	_, err = drainResults(w)
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)

	for frames, want := range map[int]codes.Code{0: codes.Unimplemented, grpcapi.MaxStreamWrites + 1: codes.Internal} {
		w = c.OpenWriteStream(0)
		require.NoError(t, w.Stream.Send(make([]*kvdv1.WriteFrame, frames)...))
		_, err = drainResults(w)
		require.Equal(t, want, status.Code(err), "message with %d frames", frames)
	}

	w = c.OpenWriteStream(0)
	w.Send(1, putOf("a", "5"))
	require.NoError(t, w.Stream.CloseSend())
	results, err = drainResults(w)
	require.ErrorIs(t, err, io.EOF)
	require.Len(t, results, 1)
	requireApplied(t, results[0])
	testutil.Eventually(t, "the stream goroutines to exit", func() bool { return streamGoroutines(t) == 0 })
}

// A write beyond the stream's limit is rejected without blocking the others.
func TestWriteStreamLimits(t *testing.T) {
	c := servertest.Start(t, 1, 2)
	c.LeaderOf(1)
	c.LeaderOf(2)
	var keys [3]string // by shard
	for i := 0; keys[1] == "" || keys[2] == ""; i++ {
		k := fmt.Sprint("key-", i)
		keys[c.ShardOf([]byte(k))] = k
	}
	resume := c.Stall(0, 1)
	w := c.OpenWriteStream(0)
	for i := range uint64(grpcapi.MaxStreamWrites - 1) {
		w.Send(i+1, putOf(keys[1], "v"))
	}
	// A write to another shard overtakes the stalled ones.
	w.Send(5000, putOf(keys[2], "v"))
	r := w.Recv()
	require.EqualValues(t, 5000, r.GetId())
	requireApplied(t, r)
	testutil.Eventually(t, "all writes to be in flight",
		func() bool { return c.Nodes[0].Life.Requests.InFlight() == grpcapi.MaxStreamWrites-1 })
	w.SendWithTimeout(6000, 500*time.Millisecond, putOf(keys[1], "v"))
	r = w.Recv()
	require.EqualValues(t, 6000, r.GetId())
	require.Equal(t, kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN, r.GetDetail().GetReason(), "the write must time out")
	testutil.Eventually(t, "the timed-out write to be released",
		func() bool { return c.Nodes[0].Life.Requests.InFlight() == grpcapi.MaxStreamWrites-1 })
	w.Send(7000, putOf(keys[1], "v"))
	w.Send(7001, putOf(keys[2], "w"))
	r = w.Recv()
	require.EqualValues(t, 7001, r.GetId())
	require.EqualValues(t, codes.ResourceExhausted, r.GetCode())
	require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, r.GetDetail().GetReason())
	require.NotZero(t, r.GetDetail().GetRetryAfterMs())
	resume()
	for range grpcapi.MaxStreamWrites {
		requireApplied(t, w.Recv())
	}
	w.Send(7001, putOf(keys[2], "w"))
	requireApplied(t, w.Recv())

	// A client that disconnects with writes in flight leaks no goroutines.
	resume = c.Stall(0, 1)
	for i := range uint64(100) {
		w.Send(i+1, putOf(keys[1], "x"))
	}
	testutil.Eventually(t, "all writes to be in flight", func() bool { return c.Nodes[0].Life.Requests.InFlight() == 100 })
	w.Cancel()
	testutil.Eventually(t, "the stream goroutines to exit", func() bool { return streamGoroutines(t) == 0 })
	require.Zero(t, c.Nodes[0].Life.Requests.InFlight())
	resume()
	testutil.Eventually(t, "the proposed writes to be applied", func() bool {
		g, err := c.Get(keys[1])
		return err == nil && string(g.GetValue()) == "x"
	})
}

// A stopping node completes the writes in flight and rejects new ones.
func TestWriteStreamStop(t *testing.T) {
	c := servertest.Start(t, 1, 1)
	c.LeaderOf(1)
	resume := c.Stall(0, 1)
	w, idle := c.OpenWriteStream(0), c.OpenWriteStream(0)
	for i := range uint64(10) {
		w.Send(i+1, putOf("key", "v"))
	}
	testutil.Eventually(t, "all writes to be in flight", func() bool { return c.Nodes[0].Life.Requests.InFlight() == 10 })
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		c.StopNode(0)
	}()
	for id := uint64(100); ; id++ {
		w.SendWithTimeout(id, 50*time.Millisecond, putOf("late", "v"))
		if r := w.Recv(); r.GetDetail().GetReason() == kvdv1.ErrorDetail_REASON_NOT_READY {
			require.EqualValues(t, id, r.GetId())
			break
		}
	}
	resume()
	results, err := drainResults(w)
	require.Len(t, results, 10)
	for _, r := range results {
		requireApplied(t, r)
	}
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)
	_, err = drainResults(idle)
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)
	<-stopped
	require.Zero(t, streamGoroutines(t))
}

// A client that reads no results is subject to backpressure and does not block shutdown.
func TestWriteStreamSlowClient(t *testing.T) {
	c := servertest.Start(t, 1, 1)
	c.LeaderOf(1)
	w := c.OpenWriteStream(0)
	long := &kvdv1.PutRequest{NamespaceId: 1, Key: make([]byte, layout.MaxKeySize+1)}
	sent := make(chan error, 1)
	go func() {
		for id := uint64(1); ; id++ {
			if err := w.Stream.Send(&kvdv1.WriteFrame{Id: id, Op: &kvdv1.WriteFrame_Put{Put: long}}); err != nil {
				sent <- err
				return
			}
		}
	}()
	testutil.Eventually(t, "results", func() bool { return rpcCount(t, c.Nodes[0], codes.InvalidArgument.String()) > 100 })
	require.LessOrEqual(t, c.Nodes[0].Life.Requests.InFlight(), grpcapi.MaxStreamWrites)
	c.StopNode(0)
	require.True(t, errors.Is(<-sent, io.EOF))
}

func openWriteStream(t testing.TB, c *servertest.Cluster, node int) *writetest.Client {
	s, err := writetest.Open(c.KVClient(node).Write(servertest.Context(t)))
	require.NoError(t, err)
	_, err = s.Header()
	require.NoError(t, err)
	return s
}

func putFrame(id uint64, key, value string) *kvdv1.WriteFrame {
	return &kvdv1.WriteFrame{
		Id: id, Op: &kvdv1.WriteFrame_Put{
			Put: &kvdv1.PutRequest{NamespaceId: 1, Key: []byte(key), Value: []byte(value)},
		},
	}
}

// When a node stops under load, exactly the acknowledged writes have been applied.
func TestWriteStreamStopUnderLoad(t *testing.T) {
	c := servertest.Start(t, 1, 2)
	c.LeaderOf(1)
	c.LeaderOf(2)
	s, unread := openWriteStream(t, c, 0), openWriteStream(t, c, 0)
	for i := range uint64(50) { // this client never reads its results
		require.NoError(t, unread.Send(putFrame(i+1, fmt.Sprint("unread", i), "")))
	}
	sent := make(chan uint64, 1)
	go func() {
		id := uint64(1)
		for ; s.Send(putFrame(id, fmt.Sprint("key", id), "")) == nil; id++ {
		}
		sent <- id
	}()
	done, rejected := map[uint64]bool{}, 0
	stopped := make(chan time.Duration, 1)
	var end error
	for {
		r, err := s.Recv()
		if err != nil {
			end = err
			break
		}
		switch {
		case r.GetResponse() != nil:
			done[r.GetId()] = true
		case codes.Code(r.GetCode()) == codes.Unavailable || codes.Code(r.GetCode()) == codes.ResourceExhausted:
			rejected++
		default:
			require.Failf(t, "ambiguous write result", "%v", r)
		}
		if len(done) == 200 && r.GetResponse() != nil {
			go func() {
				began := time.Now()
				ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
				defer cancel()
				if err := c.Nodes[0].Stop(ctx); err != nil {
					t.Error(err)
				}
				stopped <- time.Since(began)
			}()
		}
	}
	require.Equal(t, codes.Unavailable, status.Code(end), "%v", end)
	require.Less(t, <-stopped, 20*time.Second)
	last := <-sent
	require.NoError(t, c.Conns[0].Close())
	c.Nodes[0] = nil
	require.NoError(t, c.StartNode(0))
	for id := uint64(1); id <= last; id++ {
		key := []byte(fmt.Sprint("key", id))
		_, ok, err := c.Nodes[0].Replica(c.ShardOf(key)).Store.Get(1, key)
		require.NoError(t, err)
		require.Equal(t, done[id], ok, "write %d", id)
	}
	t.Logf("%d applied, %d rejected, %d sent", len(done), rejected, last)
}
