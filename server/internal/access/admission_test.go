package access_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
	"github.com/kvd-io/kvd/test/framework/writetest"
)

// A token that exhausts its share of the admission limits leaves capacity for other tokens, and its
// requests succeed again once the load drops.
func TestOverload(t *testing.T) {
	t.Parallel()
	g := servertest.StartAuth(t, 1, 1)
	id := g.CreateNamespace("a")
	hog, other := g.CreateToken(0, "a:read,write"), g.CreateToken(0, "a:read,write")
	ctx := servertest.Context(t)
	put := func(token, key string) error {
		_, err := g.KVClient(0).Put(servertest.WithToken(ctx, token),
			&kvdv1.PutRequest{NamespaceId: id, Key: []byte(key), Value: []byte("v")})
		return err
	}
	require.NoError(t, put(hog, "first"))
	n := g.Nodes[0]
	n.Access.Limiter.SetLimits(admission.Cost{Requests: 8, Bytes: 1 << 20, Streams: 8})
	resume := g.Stall(0, 1)
	held := make(chan error, 4)
	for i := range 4 {
		go func() { held <- put(hog, fmt.Sprintf("held-%d", i)) }()
	}
	testutil.Eventually(t, "four requests in flight", func() bool {
		return n.Access.Limiter.InUse().Requests == 4
	})
	err := put(hog, "rejected")
	require.Positive(t, servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED).GetRetryAfterMs())
	hogID, _ := servertest.HashToken(t, hog)
	require.ErrorContains(t, err, hogID)
	_, err = kvdv1.NewClusterClient(g.Conns[0]).ListNamespaces(servertest.WithToken(ctx, other),
		&kvdv1.ListNamespacesRequest{})
	require.NoError(t, err, "another token must still be admitted")

	// A write sent on a stream counts against the admission limits like a unary request.
	w, err := writetest.Open(g.KVClient(0).Write(servertest.WithToken(ctx, hog)))
	require.NoError(t, err)
	require.NoError(t, w.Send(&kvdv1.WriteFrame{
		Id: 1, Op: &kvdv1.WriteFrame_Put{Put: &kvdv1.PutRequest{NamespaceId: id, Key: []byte("k")}},
	}))
	r, err := w.Recv()
	require.NoError(t, err)
	require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, r.GetDetail().GetReason())
	require.Positive(t, r.GetDetail().GetRetryAfterMs())

	// The node allows eight streams, of which a single token may use half.
	var opened []context.CancelFunc
	for range 3 {
		sctx, cancel := context.WithCancel(servertest.WithToken(ctx, hog))
		opened = append(opened, cancel)
		s, err := writetest.Open(g.KVClient(0).Write(sctx))
		require.NoError(t, err)
		_, err = s.Header()
		require.NoError(t, err)
	}
	s, err := writetest.Open(g.KVClient(0).Write(servertest.WithToken(ctx, hog)))
	require.NoError(t, err)
	_, err = s.Recv()
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED)
	_, err = healthpb.NewHealthClient(g.Conns[0]).Check(ctx, &healthpb.HealthCheckRequest{})
	require.NoError(t, err)

	resume()
	for range 4 {
		require.NoError(t, <-held)
	}
	require.NoError(t, put(hog, "rejected"))
	for _, cancel := range opened {
		cancel()
	}
	require.NoError(t, w.CloseSend())
	testutil.Eventually(t, "all capacity to be released", func() bool {
		return n.Access.Limiter.InUse() == admission.Cost{}
	})
}

// Clients that never read their write results or large values do not block other clients of the
// shard.
func TestSlowClientIsolation(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := servertest.Start(t, 1, 1)
	c.LeaderOf(1)
	n := c.Nodes[0]
	// No overall deadline: each request below has its own.
	ctx := t.Context()
	value := make([]byte, 512<<10)
	for i := range 8 {
		_, err := c.KVClient(0).Put(ctx, &kvdv1.PutRequest{
			NamespaceId: 1, Key: fmt.Appendf(nil, "large-%d", i), Value: value,
		})
		require.NoError(t, err)
	}
	// The slow client uses minimal flow control windows and never reads.
	slow, err := grpc.NewClient("passthrough:///"+n.Address(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithPerRPCCredentials(compat.Header{}),
		grpc.WithStaticStreamWindowSize(1<<16), grpc.WithStaticConnWindowSize(1<<16))
	require.NoError(t, err)
	defer func() { require.NoError(t, slow.Close()) }()
	sctx, cancel := context.WithCancel(ctx)
	defer cancel()
	values, err := slow.NewStream(sctx, &grpc.StreamDesc{ServerStreams: true}, kvdv1.KV_Get_FullMethodName)
	require.NoError(t, err)
	require.NoError(t, values.SendMsg(&kvdv1.GetRequest{NamespaceId: 1, Key: []byte("large-0")}))
	require.NoError(t, values.CloseSend())
	writes, err := writetest.Open(kvdv1.NewKVClient(slow).Write(sctx))
	require.NoError(t, err)
	var stuck atomic.Uint64 // frames sent
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for id := uint64(1); ; id++ {
			put := &kvdv1.PutRequest{NamespaceId: 1, Key: fmt.Appendf(nil, "slow-%d", id%8), Value: []byte("v")}
			if writes.Send(&kvdv1.WriteFrame{Id: id, Op: &kvdv1.WriteFrame_Put{Put: put}}) != nil {
				return
			}
			stuck.Store(id)
		}
	}()
	// Wait until the node stops reading from the stream.
	before, same := uint64(0), 0
	require.Eventually(t, func() bool {
		now := stuck.Load()
		if same++; now != before || now < grpcapi.MaxStreamWrites {
			before, same = now, 0
		}
		return same > 250
	}, 2*time.Minute, 2*time.Millisecond, "the slow client was never blocked")
	for i := range 100 {
		key := fmt.Appendf(nil, "key-%d", i)
		cctx, cancel := context.WithTimeout(ctx, time.Minute)
		_, err := c.KVClient(0).Put(cctx, &kvdv1.PutRequest{NamespaceId: 1, Key: key, Value: key})
		require.NoError(t, err)
		r, err := c.KVClient(0).Get(cctx, &kvdv1.GetRequest{NamespaceId: 1, Key: key})
		cancel()
		require.NoError(t, err)
		require.Equal(t, key, r.GetValue())
	}
	cancel()
	<-ended
	testutil.Eventually(t, "all capacity to be released", func() bool {
		return n.Access.Limiter.InUse() == admission.Cost{}
	})
}
