package server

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
	"github.com/kvd-io/kvd/server/internal/grpcapi"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/writetest"
)

// writesClient is the client side of a write stream.
type writesClient struct {
	t      testing.TB
	stream *writetest.Client
	cancel context.CancelFunc
}

func (c *testCluster) openWrites(i int) *writesClient {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	c.t.Cleanup(cancel)
	s, err := writetest.Open(c.kv(i).Write(ctx))
	require.NoError(c.t, err)
	return &writesClient{c.t, s, cancel}
}

func (w *writesClient) send(id uint64, req proto.Message) {
	w.sendFor(id, 0, req)
}

// sendFor sends a write with a timeout. If req is not a put or delete, the frame is empty.
func (w *writesClient) sendFor(id uint64, timeout time.Duration, req proto.Message) {
	f := &kvdv1.WriteFrame{Id: id, TimeoutMs: uint32(timeout.Milliseconds())}
	switch req := req.(type) {
	case *kvdv1.PutRequest:
		f.Op = &kvdv1.WriteFrame_Put{Put: req}
	case *kvdv1.DeleteRequest:
		f.Op = &kvdv1.WriteFrame_Delete{Delete: req}
	}
	require.NoError(w.t, w.stream.Send(f))
}

func (w *writesClient) recv() *kvdv1.WriteResult {
	w.t.Helper()
	r, err := w.stream.Recv()
	require.NoError(w.t, err)
	return r
}

// drain returns the remaining results and the stream's status.
func (w *writesClient) drain() (results []*kvdv1.WriteResult, err error) {
	for {
		r, err := w.stream.Recv()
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

// stall blocks a shard from applying entries until the returned function is called.
func (c *testCluster) stall(node int, shard uint32) (resume func()) {
	sh := c.nodes[node].shard(shard)
	resume = sh.Pause()
	c.t.Cleanup(resume)
	return resume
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
	virtual(t, func(t *testing.T) {
		const writes = 200
		c := startAlone(t, 1)
		_, err := c.put("other", "value", nil)
		require.NoError(t, err)
		stream, err := c.kv(0).Write(testContext(t))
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
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 2, func(cfg *Config) { cfg.MaxInlineBytes = 1000 })
		ctx := testContext(t)
		_, err := c.put("key", "value", nil)
		require.NoError(t, err)
		leader := c.leaderOf(c.shardOf([]byte("key")))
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
			for node := range c.nodes {
				w := c.openWrites(node)
				w.send(math.MaxUint64, req)
				got := w.recv()
				require.EqualValues(t, uint64(math.MaxUint64), got.GetId())
				var resp *kvdv1.WriteResponse
				var err error
				if put, ok := req.(*kvdv1.PutRequest); ok {
					resp, err = c.kv(node).Put(ctx, put)
				} else {
					resp, err = c.kv(node).Delete(ctx, req.(*kvdv1.DeleteRequest))
				}
				st := status.Convert(err)
				require.EqualValues(t, st.Code(), got.GetCode(), name)
				require.Equal(t, st.Message(), got.GetMessage(), name)
				require.Equal(t, resp.GetOutcome(), got.GetResponse().GetOutcome(), name)
				require.Equal(t, resp.GetVersion(), got.GetResponse().GetVersion(), name)
				if err != nil {
					require.Nil(t, got.GetResponse(), name)
					want := requireReason(t, err, got.GetDetail().GetReason(), name)
					require.True(t, proto.Equal(want, got.GetDetail()), name)
				} else {
					require.Equal(t, leader, node, name)
				}
				w.cancel()
			}
		}

		// Each concurrent write gets a result with its own ID.
		w := c.openWrites(leader)
		const n = 200
		for i := range uint64(n) {
			w.send(i+1, &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("key"), Value: fmt.Append(nil, i)})
		}
		versions := map[uint64]uint64{}
		for range n {
			r := w.recv()
			requireApplied(t, r)
			require.NotNil(t, r.GetResponse().GetLocation())
			versions[r.GetResponse().GetVersion()] = r.GetId()
		}
		require.Len(t, versions, n)
		g, err := c.get("key")
		require.NoError(t, err)
		require.Equal(t, fmt.Sprint(versions[g.GetVersion()]-1), string(g.GetValue()))
		w.send(1, &kvdv1.DeleteRequest{NamespaceId: 1, Key: []byte("key")})
		requireApplied(t, w.recv())
		w.send(1, &kvdv1.DeleteRequest{NamespaceId: 1, Key: []byte("key")})
		require.Equal(t, notFound, w.recv().GetResponse().GetOutcome())

		require.Equal(t, float64(n+1+1), rpcCount(t, c.nodes[leader], "OK")-3,
			"excluding the three successful RPCs in the table")
		require.Positive(t, rpcCount(t, c.nodes[leader], codes.InvalidArgument.String()))
	})
}

// rpcCount returns the number of streamed writes that n completed with the given status code.
func rpcCount(t testing.TB, n *Node, code string) (count float64) {
	families, err := n.metrics.registry.Gather()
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
	c := startCluster(t, 1, 1)
	c.leaderOf(1)
	w := c.openWrites(0)
	w.send(1, nil)
	r := w.recv()
	require.EqualValues(t, 1, r.GetId())
	require.EqualValues(t, codes.InvalidArgument, r.GetCode())
	require.Equal(t, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, r.GetDetail().GetReason())
	w.send(1, putOf("a", "1"))
	requireApplied(t, w.recv())

	// The two writes share a message, so that the first is still in flight when the second arrives.
	first := &kvdv1.WriteFrame{Id: 2, Op: &kvdv1.WriteFrame_Put{Put: putOf("a", "2")}}
	second := &kvdv1.WriteFrame{Id: 2, Op: &kvdv1.WriteFrame_Put{Put: putOf("a", "3")}}
	require.NoError(t, w.stream.Send(first, second))
	results, err := w.drain()
	requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	require.Len(t, results, 1, "a write in flight must get its result before the stream ends")
	requireApplied(t, results[0])
	g, err := c.get("a")
	require.NoError(t, err)
	require.Equal(t, "2", string(g.GetValue()))

	w = c.openWrites(0)
	w.send(0, putOf("a", "4"))
	_, err = w.drain()
	requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)

	for frames, want := range map[int]codes.Code{0: codes.Unimplemented, grpcapi.MaxStreamWrites + 1: codes.Internal} {
		w = c.openWrites(0)
		require.NoError(t, w.stream.Send(make([]*kvdv1.WriteFrame, frames)...))
		_, err = w.drain()
		require.Equal(t, want, status.Code(err), "message with %d frames", frames)
	}

	w = c.openWrites(0)
	w.send(1, putOf("a", "5"))
	require.NoError(t, w.stream.CloseSend())
	results, err = w.drain()
	require.ErrorIs(t, err, io.EOF)
	require.Len(t, results, 1)
	requireApplied(t, results[0])
	eventually(t, "the stream goroutines to exit", func() bool { return streamGoroutines(t) == 0 })
}

// A write beyond the stream's limit is rejected without blocking the others.
func TestWriteStreamLimits(t *testing.T) {
	c := startCluster(t, 1, 2)
	c.leaderOf(1)
	c.leaderOf(2)
	var keys [3]string // by shard
	for i := 0; keys[1] == "" || keys[2] == ""; i++ {
		k := fmt.Sprint("key-", i)
		keys[c.shardOf([]byte(k))] = k
	}
	resume := c.stall(0, 1)
	w := c.openWrites(0)
	for i := range uint64(grpcapi.MaxStreamWrites - 1) {
		w.send(i+1, putOf(keys[1], "v"))
	}
	// A write to another shard overtakes the stalled ones.
	w.send(5000, putOf(keys[2], "v"))
	r := w.recv()
	require.EqualValues(t, 5000, r.GetId())
	requireApplied(t, r)
	eventually(t, "all writes to be in flight",
		func() bool { return c.nodes[0].life.Requests.InFlight() == grpcapi.MaxStreamWrites-1 })
	w.sendFor(6000, 500*time.Millisecond, putOf(keys[1], "v"))
	r = w.recv()
	require.EqualValues(t, 6000, r.GetId())
	require.Equal(t, kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN, r.GetDetail().GetReason(), "the write must time out")
	eventually(t, "the timed-out write to be released",
		func() bool { return c.nodes[0].life.Requests.InFlight() == grpcapi.MaxStreamWrites-1 })
	w.send(7000, putOf(keys[1], "v"))
	w.send(7001, putOf(keys[2], "w"))
	r = w.recv()
	require.EqualValues(t, 7001, r.GetId())
	require.EqualValues(t, codes.ResourceExhausted, r.GetCode())
	require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, r.GetDetail().GetReason())
	require.NotZero(t, r.GetDetail().GetRetryAfterMs())
	resume()
	for range grpcapi.MaxStreamWrites {
		requireApplied(t, w.recv())
	}
	w.send(7001, putOf(keys[2], "w"))
	requireApplied(t, w.recv())

	// A client that disconnects with writes in flight leaks no goroutines.
	resume = c.stall(0, 1)
	for i := range uint64(100) {
		w.send(i+1, putOf(keys[1], "x"))
	}
	eventually(t, "all writes to be in flight", func() bool { return c.nodes[0].life.Requests.InFlight() == 100 })
	w.cancel()
	eventually(t, "the stream goroutines to exit", func() bool { return streamGoroutines(t) == 0 })
	require.Zero(t, c.nodes[0].life.Requests.InFlight())
	resume()
	eventually(t, "the proposed writes to be applied", func() bool {
		g, err := c.get(keys[1])
		return err == nil && string(g.GetValue()) == "x"
	})
}

// A stopping node completes the writes in flight and rejects new ones.
func TestWriteStreamStop(t *testing.T) {
	c := startCluster(t, 1, 1)
	c.leaderOf(1)
	resume := c.stall(0, 1)
	w, idle := c.openWrites(0), c.openWrites(0)
	for i := range uint64(10) {
		w.send(i+1, putOf("key", "v"))
	}
	eventually(t, "all writes to be in flight", func() bool { return c.nodes[0].life.Requests.InFlight() == 10 })
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		c.stopNode(0)
	}()
	for id := uint64(100); ; id++ {
		w.sendFor(id, 50*time.Millisecond, putOf("late", "v"))
		if r := w.recv(); r.GetDetail().GetReason() == kvdv1.ErrorDetail_REASON_NOT_READY {
			require.EqualValues(t, id, r.GetId())
			break
		}
	}
	resume()
	results, err := w.drain()
	require.Len(t, results, 10)
	for _, r := range results {
		requireApplied(t, r)
	}
	requireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)
	_, err = idle.drain()
	requireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)
	<-stopped
	require.Zero(t, streamGoroutines(t))
}

// A client that reads no results is subject to backpressure and does not block shutdown.
func TestWriteStreamSlowClient(t *testing.T) {
	c := startCluster(t, 1, 1)
	c.leaderOf(1)
	w := c.openWrites(0)
	long := &kvdv1.PutRequest{NamespaceId: 1, Key: make([]byte, layout.MaxKeySize+1)}
	sent := make(chan error, 1)
	go func() {
		for id := uint64(1); ; id++ {
			if err := w.stream.Send(&kvdv1.WriteFrame{Id: id, Op: &kvdv1.WriteFrame_Put{Put: long}}); err != nil {
				sent <- err
				return
			}
		}
	}()
	eventually(t, "results", func() bool { return rpcCount(t, c.nodes[0], codes.InvalidArgument.String()) > 100 })
	require.LessOrEqual(t, c.nodes[0].life.Requests.InFlight(), grpcapi.MaxStreamWrites)
	c.stopNode(0)
	require.True(t, errors.Is(<-sent, io.EOF))
}

func openWriteStream(t testing.TB, c *testCluster, node int) *writetest.Client {
	s, err := writetest.Open(c.kv(node).Write(testContext(t)))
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
	c := startCluster(t, 1, 2)
	c.leaderOf(1)
	c.leaderOf(2)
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
				if err := c.nodes[0].Stop(ctx); err != nil {
					t.Error(err)
				}
				stopped <- time.Since(began)
			}()
		}
	}
	require.Equal(t, codes.Unavailable, status.Code(end), "%v", end)
	require.Less(t, <-stopped, 20*time.Second)
	last := <-sent
	require.NoError(t, c.conns[0].Close())
	c.nodes[0] = nil
	require.NoError(t, c.start(0))
	for id := uint64(1); id <= last; id++ {
		key := []byte(fmt.Sprint("key", id))
		_, ok, err := c.nodes[0].shard(c.shardOf(key)).Store.Get(1, key)
		require.NoError(t, err)
		require.Equal(t, done[id], ok, "write %d", id)
	}
	t.Logf("%d applied, %d rejected, %d sent", len(done), rejected, last)
}
