package grpcapi

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/connlimit"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/audit"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/memnet"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	peerProof    = "proof"
	fixtureSlots = 256 // the fixture's limit in place of maxUnauthenticated
)

// fixture is a Server without a backend, like that of a node that is starting.
type fixture struct {
	*Server
	conn    *grpc.ClientConn
	dial    func(context.Context, string) (net.Conn, error)
	metrics *prometheus.Registry
	log     bytes.Buffer
}

func newFixture(t *testing.T, mode auth.Mode) *fixture {
	var network memnet.Network
	addr := network.FreeAddr()
	l, err := network.Listen("tcp", addr)
	require.NoError(t, err)
	f := &fixture{metrics: prometheus.NewRegistry()}
	f.dial = func(ctx context.Context, _ string) (net.Conn, error) { return network.Dial(ctx, addr) }
	log := slog.New(slog.NewTextHandler(&f.log, nil))
	life := lifecycle.New(log)
	f.Server = New(Config{
		StateLease: new(meta.StateLease),
		Auth: &auth.Authenticator{
			Config: auth.Config{Mode: mode, AllowPlaintext: true}, Credentials: auth.Credentials{PeerProof: peerProof},
			Members: noPeers{},
		},
		Limiter: admission.NewLimiter(admission.DefaultLimits),
		Members: membership.New(membership.Config{Life: life, Clock: clock.System, Logger: log}),
		Gossip:  new(membership.Gossip),
		Audit:   audit.NewLog(log, clock.System),
		Stalls:  new(lifecycle.Stalls),
		Life:    life,
		Clock:   clock.System,
		Logger:  log,
		Metrics: f.metrics,
	})
	f.unauthenticated = connlimit.NewSet(fixtureSlots)
	f.Serve(l)
	f.conn, err = grpc.NewClient("passthrough:///"+addr,
		grpc.WithPerRPCCredentials(compat.Header{}),
		grpc.WithContextDialer(f.dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, f.conn.Close())
		life.Cancel()
		f.Stop()
		life.Wait()
	})
	return f
}

// call sends an empty request to a unary or streaming method.
func (f *fixture) call(ctx context.Context, method string) error {
	return f.conn.Invoke(ctx, method, &kvdv1.StatusRequest{}, &kvdv1.StatusRequest{})
}

func TestEveryMethodHasARule(t *testing.T) {
	f := newFixture(t, auth.ModeOff)
	var served []string
	for service, info := range f.grpc.GetServiceInfo() {
		for _, m := range info.Methods {
			method := "/" + service + "/" + m.Name
			require.NotZero(t, rules[method].audience, "%s has no rule", method)
			served = append(served, method)
		}
	}
	require.ElementsMatch(t, served, slices.Collect(maps.Keys(rules)))
	_, err := f.authenticate(t.Context(), rule{})
	require.Equal(t, kvdv1.ErrorDetail_REASON_DENIED, rpcerr.ReasonOf(err))
}

func TestEveryMethodChecksTheProtocol(t *testing.T) {
	f := newFixture(t, auth.ModeOff)
	conn, err := grpc.NewClient("passthrough:///node",
		grpc.WithContextDialer(f.dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer func() { require.NoError(t, conn.Close()) }()
	call := func(ctx context.Context, method string) error {
		return conn.Invoke(ctx, method, &kvdv1.StatusRequest{}, &kvdv1.StatusRequest{})
	}
	with := func(versions compat.Range) context.Context {
		return metadata.AppendToOutgoingContext(t.Context(), compat.HeaderKey, versions.Encode())
	}
	own := compat.Protocol
	for method, r := range rules {
		exempt := strings.HasPrefix(method, "/grpc.") || method == kvdv1.Peer_Hello_FullMethodName
		require.Equal(t, exempt, r.anyProtocol, method)
	}
	for _, method := range []string{
		kvdv1.KV_Put_FullMethodName, kvdv1.Access_OpenSession_FullMethodName,
		kvdv1.Peer_Join_FullMethodName, kvdv1.Peer_Raft_FullMethodName,
	} {
		for _, ctx := range []context.Context{t.Context(), with(compat.Only(own.Min - 1)), with(compat.Only(own.Max + 1))} {
			require.Equal(t, kvdv1.ErrorDetail_REASON_PROTOCOL, rpcerr.ReasonOf(call(ctx, method)), method)
		}
	}
	require.NoError(t, call(with(compat.Range{Min: own.Max, Max: own.Max + 1}), kvdv1.Cluster_Status_FullMethodName))
	require.NoError(t, call(t.Context(), healthpb.Health_Check_FullMethodName))
}

func TestRequestsDuringStartup(t *testing.T) {
	f := newFixture(t, auth.ModeOff)
	for method, r := range rules {
		if !r.duringStartup {
			require.Equal(t, kvdv1.ErrorDetail_REASON_NOT_READY, rpcerr.ReasonOf(f.call(t.Context(), method)), method)
		}
	}
	require.NoError(t, f.call(t.Context(), kvdv1.Cluster_Status_FullMethodName))
}

// Every authentication failure is counted, but a client that guesses tokens cannot flood the log.
func TestAuthFailures(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t, auth.ModeTokens)
		for range 100 {
			err := f.call(t.Context(), kvdv1.KV_Get_FullMethodName)
			require.Equal(t, kvdv1.ErrorDetail_REASON_UNAUTHENTICATED, rpcerr.ReasonOf(err))
		}
		synctest.Wait()
		require.Equal(t, logutil.Burst, strings.Count(f.log.String(), kvdv1.KV_Get_FullMethodName))
		families, err := f.metrics.Gather()
		require.NoError(t, err)
		require.Equal(t, "kvd_auth_failures_total", families[0].GetName())
		require.EqualValues(t, 100, families[0].GetMetric()[0].GetCounter().GetValue())
	})
}

// An unauthenticated caller must send its request promptly, but may then keep its stream open.
func TestUnauthenticatedTimeout(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t, auth.ModeTokens)
		_, err := f.conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true},
			healthpb.Health_Watch_FullMethodName)
		require.NoError(t, err)
		_, err = healthpb.NewHealthClient(f.conn).Watch(t.Context(), &healthpb.HealthCheckRequest{})
		require.NoError(t, err)
		time.Sleep(unauthenticatedTimeout - time.Second)
		require.Equal(t, 3, f.unauthenticated.Len(), "one connection and two streams")
		require.Zero(t, f.cfg.Limiter.InUse(), "health watchers must not use the capacity of clients")
		time.Sleep(2 * time.Second)
		require.Equal(t, 2, f.unauthenticated.Len())
	})
}

// heapMiB returns the size of the live heap.
func heapMiB() uint64 {
	runtime.GC()
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.HeapAlloc >> 20
}

// A rejected request retains no memory, however distant its deadline.
func TestRejectedRequestsRetainNoMemory(t *testing.T) {
	testutil.Slow(t)
	f := newFixture(t, auth.ModeTokens)
	f.authenticateConn(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	var calls errgroup.Group
	before := heapMiB()
	for range 16 {
		calls.Go(func() error {
			for range 2000 {
				if err := f.call(ctx, kvdv1.KV_Get_FullMethodName); status.Code(err) != codes.Unauthenticated {
					return fmt.Errorf("expected Unauthenticated, got %w", err)
				}
			}
			return nil
		})
	}
	require.NoError(t, calls.Wait())
	testutil.Eventually(t, "the memory to be freed (a leak would be 9 MiB)",
		func() bool { return heapMiB() <= before+4 })
}

func TestShedLoad(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t, auth.ModeOff)
		f.cfg.Life.Set(lifecycle.Serving)
		writes, err := kvdv1.NewKVClient(f.conn).Write(t.Context())
		require.NoError(t, err)
		incomplete, err := f.conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true}, kvdv1.KV_Put_FullMethodName)
		require.NoError(t, err)
		acquire := func() error {
			_, err := f.cfg.Limiter.Acquire(admission.Account{}, admission.Cost{Bytes: admission.DefaultLimits.Bytes / 4})
			return err
		}
		require.NoError(t, acquire())
		synctest.Wait()

		f.ShedLoad()
		_, err = writes.Recv()
		require.Equal(t, kvdv1.ErrorDetail_REASON_NOT_READY, rpcerr.ReasonOf(err))
		require.Equal(t, codes.Canceled, status.Code(incomplete.RecvMsg(&kvdv1.WriteResponse{})))
		require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, rpcerr.ReasonOf(acquire()))
		_, err = f.cfg.Limiter.Acquire(admission.Account{}, admission.Request(0))
		require.NoError(t, err, "small requests must still be admitted")

		time.Sleep(time.Second)
		require.NoError(t, acquire())
		require.NoError(t, f.cfg.Limiter.Overload().Err())
	})
}

func TestChunksAreAdmittedBeforeTheyArrive(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const method = kvdv1.Blobs_PutChunk_FullMethodName
		f := newFixture(t, auth.ModeOff)
		f.cfg.Limiter.SetLimits(admission.Cost{Bytes: rules[method].requestBytes})
		ctx, cancel := context.WithCancel(t.Context())
		_, err := f.conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, method)
		require.NoError(t, err)
		require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, rpcerr.ReasonOf(f.call(t.Context(), method)))

		cancel()
		synctest.Wait()
		require.Equal(t, kvdv1.ErrorDetail_REASON_NOT_READY, rpcerr.ReasonOf(f.call(t.Context(), method)))
		synctest.Wait()
		require.Zero(t, f.cfg.Limiter.InUse())
	})
}

// noPeers implements auth.Members for a node that is alone in its cluster.
type noPeers struct{}

func (noPeers) Hosts() []string             { return nil }
func (noPeers) Identity() *datadir.Identity { return &datadir.Identity{} }
