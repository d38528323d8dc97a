package kv

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A testPoll is a long poll whose handler runs in a bubble.
type testPoll struct {
	cancel    context.CancelFunc
	responses chan *kvdv1.WaitResponse
	result    chan error
}

type pollHandler func(context.Context, auth.Principal, *kvdv1.WaitRequest, Responder) error

// startPoll returns a poll of namespace 1 that has been accepted.
func (f *fixture) startPoll(serve pollHandler, req *kvdv1.WaitRequest) *testPoll {
	ctx, cancel := context.WithCancel(f.t.Context())
	p := &testPoll{cancel: cancel, responses: make(chan *kvdv1.WaitResponse, 2), result: make(chan error, 1)}
	req.NamespaceId = 1
	go func() {
		p.result <- serve(ctx, admin, req, func(resp *kvdv1.WaitResponse) error {
			p.responses <- resp
			return nil
		})
	}()
	require.NotZero(f.t, (<-p.responses).GetTerm())
	synctest.Wait()
	return p
}

func (p *testPoll) ended() bool {
	synctest.Wait()
	return len(p.result) > 0
}

func (p *testPoll) woken() bool {
	synctest.Wait()
	return len(p.responses) > 0
}

// lock takes the lock of a key under a new lease, and returns the request that did so.
func (f *fixture) lock(key []byte) *kvdv1.LockRequest {
	opened, err := f.Lock(f.t.Context(), admin, &kvdv1.LockRequest{NamespaceId: 1, Action: kvdv1.LockRequest_ACTION_OPEN})
	require.NoError(f.t, err)
	req := &kvdv1.LockRequest{
		NamespaceId: 1,
		Action:      kvdv1.LockRequest_ACTION_UPDATE,
		Lease:       opened.GetApplied(),
		Sequence:    1,
		Locks:       []*kvdv1.LockRequest_Lock{{Key: key, Mode: kvdv1.LockMode_LOCK_MODE_EXCLUSIVE}},
	}
	resp, err := f.Lock(f.t.Context(), admin, req)
	require.NoError(f.t, err)
	require.EqualValues(f.t, 1, resp.GetLocksSet())
	return req
}

func (f *fixture) unlock(held *kvdv1.LockRequest) {
	held.Sequence++
	held.Locks[0].Mode = kvdv1.LockMode_LOCK_MODE_UNSPECIFIED
	require.NoError(f.t, errOf(f.Lock(f.t.Context(), admin, held)))
}

func TestWhatEndsAPollForAKey(t *testing.T) {
	const ttl = time.Hour
	key := []byte("key")
	put := func(f *fixture, namespace uint32, key []byte) {
		req := &kvdv1.PutRequest{NamespaceId: namespace, Key: key, TtlMs: uint64(ttl.Milliseconds())}
		require.NoError(f.t, errOf(f.Put(f.t.Context(), admin, req)))
	}
	for name, c := range map[string]struct {
		age   time.Duration // of the value when the poll starts
		event func(*fixture)
	}{
		"put": {event: func(f *fixture) { put(f, 1, key) }},
		"delete": {event: func(f *fixture) {
			require.NoError(f.t, errOf(f.Delete(f.t.Context(), admin, &kvdv1.DeleteRequest{NamespaceId: 1, Key: key})))
		}},
		"expiry":          {age: ttl - time.Second, event: func(f *fixture) { f.clock.Advance(time.Second) }},
		"removal":         {age: ttl, event: func(f *fixture) { f.Expire(f.t.Context()) }},
		"timeout":         {event: func(f *fixture) { f.clock.Advance(pollTimeout) }},
		"stepping down":   {event: func(f *fixture) { f.replicas.Get(f.ShardOf(key)).SetServing(0) }},
		"replica removed": {event: func(f *fixture) { f.replicas.Get(f.ShardOf(key)).Retire() }},
		"shutdown":        {event: func(f *fixture) { f.life.StopStreams() }},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				f := newFixture(t)
				put(f, 1, key)
				f.clock.Advance(c.age)
				p := f.startPoll(f.WaitKey, &kvdv1.WaitRequest{Key: key})
				put(f, 2, key)
				f.fill(f.ShardOf(key), 1, ttl)
				f.unlock(f.lock(key))
				require.False(t, p.ended(), "other keys, namespaces and locks")
				c.event(f)
				require.True(t, p.ended())
				require.Empty(t, f.polls.byClient)
			})
		})
	}
}

func TestWhatWakesTheFirstWaiterForALock(t *testing.T) {
	key := []byte("key")
	for name, event := range map[string]func(*fixture, *kvdv1.LockRequest){
		"release": (*fixture).unlock,
		"close": func(f *fixture, held *kvdv1.LockRequest) {
			req := &kvdv1.LockRequest{NamespaceId: 1, Action: kvdv1.LockRequest_ACTION_CLOSE, Lease: held.Lease}
			require.NoError(f.t, errOf(f.Lock(f.t.Context(), admin, req)))
		},
		"expiry": func(f *fixture, _ *kvdv1.LockRequest) {
			for range 2 {
				f.clock.Advance(ExpiryInterval)
				f.ExpireLeases(f.t.Context())
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				f := newFixture(t)
				held := f.lock(key)
				first := f.startPoll(f.WaitLock, &kvdv1.WaitRequest{Key: key, Client: 1})
				second := f.startPoll(f.WaitLock, &kvdv1.WaitRequest{Key: key, Client: 2})
				require.False(t, first.woken())
				event(f, held)
				require.True(t, first.woken())
				require.False(t, second.woken())
				first.cancel()
				require.True(t, second.woken())
			})
		})
	}
}

func TestLockQueue(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		key := []byte("key")
		join := func(client uint64, waitedMs uint32) *testPoll {
			return f.startPoll(f.WaitLock, &kvdv1.WaitRequest{Key: key, Client: client, WaitedMs: waitedMs})
		}
		held := f.lock(key)
		stopped := join(1, 0)
		stoppedToo := join(1, 0)
		live := join(2, 0)
		last := join(3, 0)
		returning := join(4, 1000)
		f.unlock(held)
		require.True(t, returning.woken())
		require.False(t, stopped.woken())

		held = f.lock(key)
		returning.cancel()
		require.False(t, stopped.woken(), "while the key is locked")
		f.unlock(held)
		require.True(t, stopped.woken())
		require.False(t, live.woken())
		f.clock.Advance(claimTimeout)
		require.True(t, stopped.ended() && stoppedToo.ended())
		require.True(t, live.woken())

		f.replicas.Get(f.lockShard(1)).SetServing(0)
		live.cancel()
		require.True(t, last.ended())
		require.False(t, last.woken())
		require.Empty(t, f.lockQueues.byLock)
	})
}

func TestPollsAreLimited(t *testing.T) {
	const nodePolls = 3 * maxClientPolls
	request := func(client uint64) *kvdv1.WaitRequest { return &kvdv1.WaitRequest{Key: []byte("key"), Client: client} }
	pollBytes := pollOverhead + proto.Size(request(1))
	l := newPollLimiter(int64(nodePolls * pollBytes))
	admitted := func(token string, client uint64) (n int) {
		for {
			if _, err := l.acquire(admission.Account{TokenID: token}, request(client)); err != nil {
				require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, rpcerr.ReasonOf(err))
				return n
			}
			n++
		}
	}
	release, err := l.acquire(admission.Account{TokenID: "a"}, request(1))
	require.NoError(t, err)
	release()
	require.Equal(t, maxClientPolls, admitted("a", 1))
	require.Equal(t, nodePolls/2-maxClientPolls, admitted("a", 2))
	require.Zero(t, admitted("a", 3))
	require.Equal(t, nodePolls/4, admitted("b", 4))
	require.Equal(t, nodePolls/8, admitted("c", 5), "each token leaves room for another")
	require.Equal(t, nodePolls/8, admitted("", 6), "the rest of the node's memory")
}

// A poll is charged for all of its request, which unknown fields can make far larger than a key.
func TestPollsAreChargedForTheirRequests(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const padding, unknownField = 1 << 20, 1000
		f := newFixture(t)
		unknown := protowire.AppendTag(nil, unknownField, protowire.BytesType)
		unknown = protowire.AppendBytes(unknown, make([]byte, padding))
		for _, serve := range []pollHandler{f.WaitKey, f.WaitLock} {
			req := &kvdv1.WaitRequest{Key: []byte("key")}
			req.ProtoReflect().SetUnknown(unknown)
			p := f.startPoll(serve, req)
			require.Greater(t, f.polls.used, int64(padding+pollOverhead))
			require.Zero(t, f.cfg.Limiter.InUse(), "waiters must not keep out other requests")
			p.cancel()
			require.True(t, p.ended())
			require.Zero(t, f.polls.used)
		}
	})
}
