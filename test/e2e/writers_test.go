//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestExpiry checks that an expired key is absent for gets, lists and conditional puts.
func TestExpiry(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := sharedNodes(t)
	clients := []*core.Client{
		c.dial(t, overTransport("shm")), c.dial(t, overTransport("tcp")), c.dial(t, overTransport(kvd.TransportGRPC)),
	}
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	key := []byte("expiry/a")
	const ttl = 1500 * time.Millisecond
	before := time.Now()
	version, err := clients[0].Put(ctx, key, []byte("short-lived"), core.TTL(ttl))
	require.NoError(t, err)
	stored := time.Now()
	_, err = clients[0].Put(ctx, []byte("expiry/b"), []byte("stays"))
	require.NoError(t, err)
	for _, cl := range clients {
		v, err := cl.Get(ctx, key)
		if time.Since(before) < ttl {
			require.NoError(t, err)
			require.Equal(t, version, v.Version)
			require.WithinRange(t, v.Expires, before.Add(ttl-500*time.Millisecond), stored.Add(ttl+500*time.Millisecond))
		}
	}
	for i, cl := range clients {
		for _, level := range []kvd.Consistency{kvd.Linearizable, kvd.Stale} {
			await(t, "the key expires", func() error {
				_, err := cl.Get(ctx, key, core.WithConsistency(level))
				if !errors.Is(err, kvd.ErrNotFound) {
					return fmt.Errorf("client %d, %v: %v", i, level, err)
				}
				return nil
			})
		}
	}
	require.GreaterOrEqual(t, time.Since(before), ttl, "the key expired early")
	var listed []string
	for item, err := range clients[0].List(ctx, []byte("expiry/")) {
		require.NoError(t, err)
		listed = append(listed, string(item.Key))
	}
	require.Equal(t, []string{"expiry/b"}, listed)
	again, err := clients[1].Put(ctx, key, []byte("again"), core.IfAbsent())
	require.NoError(t, err)
	require.Greater(t, again, version)
	// Expired keys are also omitted from kvctl ls.
	_, err = clients[1].Put(ctx, []byte("expiry/c"), []byte("x"), core.TTL(time.Millisecond))
	require.NoError(t, err)
	require.Equal(t, 2, len(listJSON(t, c, "expiry/")))
}

// rawWriter writes to one key without the SDK, so that a test can replay requests.
type rawWriter struct {
	c     *cluster
	shard uint32
	key   []byte
	admin *admin.Client
}

// atLeader calls f on the shard's current leader until it succeeds.
func (w *rawWriter) atLeader(t testing.TB, f func(ctx context.Context, kv kvdv1.KVClient) error) {
	t.Helper()
	await(t, "the leader responds", func() error {
		ctx, cancel := withTimeout(5 * time.Second)
		defer cancel()
		l, err := leaders(ctx, w.admin)
		if err != nil {
			return err
		}
		return f(ctx, kvdv1.NewKVClient(connect(t, w.c.Node(l[w.shard]).Address)))
	})
}

func (w *rawWriter) put(
	t testing.TB, value string, stamp *kvdv1.WriterStamp, p *kvdv1.Precondition,
) *kvdv1.WriteResponse {
	t.Helper()
	var r *kvdv1.WriteResponse
	w.atLeader(t, func(ctx context.Context, kv kvdv1.KVClient) (err error) {
		r, err = kv.Put(ctx, &kvdv1.PutRequest{
			NamespaceId:  1,
			Key:          w.key,
			Value:        []byte(value),
			Writer:       stamp,
			Precondition: p,
		})
		return err
	})
	return r
}

// TestRetriedWriteAppliesOnce checks that a replayed write returns its original result and does not
// overwrite a newer value, even after leader changes and a crash of all nodes.
func TestRetriedWriteAppliesOnce(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := newCluster(t, devcluster.Config{})
	cl := c.dial(t, nil)
	w := &rawWriter{c: c, key: []byte("once"), shard: cl.ShardOf([]byte("once")), admin: c.admin(t)}
	var writer, openedAt uint64
	w.atLeader(t, func(ctx context.Context, kv kvdv1.KVClient) error {
		r, err := kv.OpenWriter(ctx, &kvdv1.OpenWriterRequest{Shard: w.shard})
		writer = r.GetWriterId()
		openedAt = r.GetOpenedAt()
		return err
	})
	require.Positive(t, writer)
	stamp := func(sequence, acked uint64) *kvdv1.WriterStamp {
		return &kvdv1.WriterStamp{WriterId: writer, OpenedAt: openedAt, Sequence: sequence, AckedBelow: acked}
	}
	absent := &kvdv1.Precondition{IfAbsent: true}
	first := w.put(t, "one", stamp(1, 1), absent)
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, first.GetOutcome())
	same := func(when string) {
		t.Helper()
		r := w.put(t, "one", stamp(1, 1), absent)
		require.Equal(t, first.GetOutcome(), r.GetOutcome(), when)
		require.Equal(t, first.GetVersion(), r.GetVersion(), when)
	}
	same("immediate retry")
	second := w.put(t, "two", stamp(2, 1), nil)
	require.Greater(t, second.GetVersion(), first.GetVersion())
	holds := func(when string) {
		t.Helper()
		ctx, cancel := withTimeout(waitTimeout)
		defer cancel()
		v, err := cl.Get(ctx, w.key)
		require.NoError(t, err, when)
		require.Equal(t, "two", string(v.Data), when)
		require.Equal(t, second.GetVersion(), v.Version, when)
	}
	same("after a newer write")
	holds("after a retry of an older write")
	for _, id := range []uint64{2, 3} {
		c.setLeader(t, id)
		same(fmt.Sprintf("at leader %d", id))
		holds(fmt.Sprintf("at leader %d", id))
	}
	require.NoError(t, c.Kill())
	c.restartAll(t)
	same("after all were killed")
	holds("after all were killed")
	// The shard saves each write's result to answer retries, until the client confirms that it has
	// received it. Replaying the write after that fails with an "expired" outcome.
	third := w.put(t, "two", stamp(3, 3), &kvdv1.Precondition{IfVersion: second.GetVersion()})
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, third.GetOutcome())
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED, w.put(t, "one", stamp(1, 1), absent).GetOutcome())
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED,
		w.put(t, "one", &kvdv1.WriterStamp{WriterId: writer + 1<<40, Sequence: 1, AckedBelow: 1}, nil).GetOutcome(),
		"unknown writer ID")
}

// TestBadRequests checks that the server rejects invalid requests that the SDK would never send.
func TestBadRequests(t *testing.T) {
	testutil.Slow(t)
	c := sharedNodes(t)
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	conn := connect(t, c.Node(1).Address)
	kv, access, admin := kvdv1.NewKVClient(conn), kvdv1.NewAccessClient(conn), kvdv1.NewClusterClient(conn)
	key := []byte("bad")
	for name, call := range map[string]func() error{
		"no key":       func() error { _, err := kv.Get(ctx, &kvdv1.GetRequest{NamespaceId: 1}); return err },
		"no namespace": func() error { _, err := kv.Get(ctx, &kvdv1.GetRequest{Key: key}); return err },
		"unknown namespace": func() error {
			_, err := kv.Put(ctx, &kvdv1.PutRequest{NamespaceId: 4711, Key: key})
			return err
		},
		"delete if absent": func() error {
			_, err := kv.Delete(ctx, &kvdv1.DeleteRequest{
				NamespaceId: 1, Key: key, Precondition: &kvdv1.Precondition{IfAbsent: true},
			})
			return err
		},
		"both preconditions": func() error {
			_, err := kv.Put(ctx, &kvdv1.PutRequest{
				NamespaceId: 1, Key: key, Precondition: &kvdv1.Precondition{IfAbsent: true, IfVersion: 1},
			})
			return err
		},
		"list of shard 0": func() error {
			_, err := kv.List(ctx, &kvdv1.ListRequest{NamespaceId: 1, Shards: []uint32{0}})
			return err
		},
		"list of shard 99": func() error {
			_, err := kv.List(ctx, &kvdv1.ListRequest{NamespaceId: 1, Shards: []uint32{99}})
			return err
		},
		"writer of shard 99": func() error { _, err := kv.OpenWriter(ctx, &kvdv1.OpenWriterRequest{Shard: 99}); return err },
		"no session": func() error {
			_, err := access.Routes(ctx, &kvdv1.RoutesRequest{SessionId: []byte("nonsense")})
			return err
		},
		"connect, no session": func() error {
			_, err := access.Connect(ctx, &kvdv1.ConnectRequest{Transport: "tcp"})
			return err
		},
		"regions, no session": func() error { _, err := access.Regions(ctx, &kvdv1.RegionsRequest{}); return err },
		"namespace, no name": func() error {
			_, err := admin.CreateNamespace(ctx, &kvdv1.CreateNamespaceRequest{})
			return err
		},
		"transfer of shard 99": func() error {
			_, err := admin.TransferLeader(ctx, &kvdv1.TransferLeaderRequest{Shard: 99, ToNode: 2})
			return err
		},
	} {
		err := call()
		require.Error(t, err, name)
		code := status.Code(err)
		require.Contains(t, []codes.Code{
			codes.InvalidArgument, codes.NotFound, codes.Unauthenticated, codes.FailedPrecondition,
		}, code, "%s: %v", name, err)
		require.NotEmpty(t, status.Convert(err).Message(), name)
	}
}
