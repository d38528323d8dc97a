package kv

import (
	"cmp"
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Long polls
//
// A client that waits for a key or a lock keeps a stream open to the shard's leader, which wakes it
// when there is reason to look again. A wakeup is only a hint. The client then reads the key
// linearizably, or requests the lock through the log. A poll therefore needs no quorum and no history,
// and a leader that was deposed without knowing it can delay a waiter but not mislead it.
//
// A wait for a key has these steps:
//
//  1. The leader watches the key, and accepts the poll by responding with its term.
//  2. The client reads the key. A write that this read misses is applied after step 1.
//  3. The leader ends the stream when the key is written, removed or due to expire.
//  4. The client reads the key again, and starts over if it has not changed.
//
// A poll also ends when it times out, its leader steps down or stops, its namespace is dropped, or its
// token is revoked. A leader that is paused or cut off may end nothing, so the client abandons a poll
// once it hears of a later term from another node. lockqueue.go describes waits for locks.

const (
	// pollTimeout frees the polls of a client that is stopped. It is long, because each idle waiter
	// costs a request and two reads in that time.
	pollTimeout = 5 * time.Minute
	// pollOverhead estimates the bytes that a poll holds besides its request: a stream and a goroutine.
	pollOverhead = 16 << 10
	// defaultPollBytes is Config.PollBytes for a node without a memory budget.
	defaultPollBytes = 512 << 20
	// maxClientPolls limits the polls of one client, which may share its token with a whole job.
	maxClientPolls = 1 << 13
	// pollRetryDelay is how long a client that has reached its limit should pause.
	pollRetryDelay = time.Second
)

// A Responder sends a response on the stream of a long poll.
type Responder func(*kvdv1.WaitResponse) error

// WaitKey serves a long poll for a key. It returns when the client should read the key again.
func (s *Service) WaitKey(ctx context.Context, p auth.Principal, req *kvdv1.WaitRequest, respond Responder) error {
	if _, err := s.checkKey(ctx, p, meta.RightRead, req); err != nil {
		return err
	}
	release, err := s.polls.acquire(p.Account(), req)
	if err != nil {
		return err
	}
	defer release()
	r, err := s.replica(s.ShardOf(req.GetKey()))
	if err != nil {
		return err
	}
	changed := syncutil.NewSignal()
	defer r.WatchKey(req.GetNamespaceId(), req.GetKey(), changed)()
	term, err := leaderTerm(r)
	if err != nil {
		return err
	}
	limit, err := s.keyPollTimeout(r, req)
	if err != nil {
		return err
	}
	timeout := s.clock.NewTimer(limit)
	defer timeout.Stop()
	if err := respond(&kvdv1.WaitResponse{Term: term}); err != nil {
		return err
	}
	s.awaitSignal(ctx, changed, timeout.C())
	return nil
}

// keyPollTimeout returns how long a poll for a key may last. A value is hidden as soon as it expires,
// which is up to ExpiryInterval before an entry removes it.
func (s *Service) keyPollTimeout(r *replica.Replica, req keyRequest) (time.Duration, error) {
	v, _, _, err := r.Store.Stat(req.GetNamespaceId(), req.GetKey())
	if err != nil {
		return 0, readError(r, err)
	}
	if leftMs := v.Expiry - s.nowMs(); leftMs > 0 && leftMs < pollTimeout.Milliseconds() {
		return time.Duration(leftMs) * time.Millisecond, nil
	}
	return pollTimeout, nil
}

// awaitSignal waits for a notification. It returns false if the poll must end first.
func (s *Service) awaitSignal(ctx context.Context, signal syncutil.Signal, timeout <-chan time.Time) bool {
	select {
	case <-signal:
		return true
	case <-timeout:
	case <-ctx.Done():
	case <-s.life.Stopping():
	}
	return false
}

// A pollLimiter bounds the memory of a node's long polls, and the number of each client's. Polls do not
// count toward the node's other limits, so waiters cannot keep out the renewals and writes that they wait for.
//
// Polls last for minutes, so fixed shares would let a few tokens keep all others out. A token may instead
// use only as much memory as it leaves free. This is the rule of Choudhury and Hahne, "Dynamic Queue Length
// Thresholds for Shared-Memory Packet Switches" (1998).
type pollLimiter struct {
	limit int64 // in bytes, like used and byToken

	mu       sync.Mutex
	used     int64
	byToken  counters[string]
	byClient counters[uint64]
}

// counters is a map that keeps no zeros.
type counters[K comparable] map[K]int64

func (c counters[K]) add(key K, delta int64) {
	c[key] += delta
	if c[key] == 0 {
		delete(c, key)
	}
}

func newPollLimiter(bytes int64) *pollLimiter {
	return &pollLimiter{limit: cmp.Or(bytes, defaultPollBytes), byToken: counters[string]{}, byClient: counters[uint64]{}}
}

// acquire admits a poll, or returns a status error. On success, the caller must call release.
func (l *pollLimiter) acquire(account admission.Account, req *kvdv1.WaitRequest) (release func(), err error) {
	client := req.GetClient()
	token := account.TokenID
	cost := pollOverhead + int64(proto.Size(req))
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byClient[client] >= maxClientPolls {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, pollRetryDelay,
			"client has reached its limit of %d waits on this node; retry later", maxClientPolls)
	}
	free := l.limit - l.used - cost
	if free < 0 || (token != "" && l.byToken[token]+cost > free) {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, pollRetryDelay,
			"node has no memory for more waits, or the token has used its share; retry later, or raise --memory")
	}
	l.used += cost
	l.byToken.add(token, cost)
	l.byClient.add(client, 1)
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.used -= cost
		l.byToken.add(token, -cost)
		l.byClient.add(client, -1)
	}, nil
}
