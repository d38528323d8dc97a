// Package poll waits for keys and locks with long polls, each of which is a stream that a shard's leader
// keeps open until the waiter should look again. server/internal/kvstore/kv/wait.go has the protocol.
//
// A poll proves nothing. The waiter learns its result from a linearizable read or a request for the lock.
package poll

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

type stream = grpc.ServerStreamingClient[kvdv1.WaitResponse]

// refusedInterval is how often a waiter checks for itself while the leader has no room for its poll.
const refusedInterval = time.Second

// A Poll is one long poll. It must be closed.
//
// Starting a poll fails with a retryable error at once if the leader has no room for it, and after
// CallTimeout if there is no leader. The waiter must then check for itself, and return that error to
// [Until] if it has to wait on.
type Poll struct {
	cluster *session.Cluster
	shard   *session.Shard
	epoch   uint32 // of the cluster that has accepted the poll
	term    uint64 // of the leader that has accepted the poll
	cancel  context.CancelFunc

	done  chan struct{} // closed when the leader has woken the waiter or ended the poll
	woken bool          // valid once done is closed
}

// Key starts a poll for a stored key. It is done after the key's next change, or earlier.
func Key(ctx context.Context, cluster *session.Cluster, key []byte) (*Poll, error) {
	_, shard := cluster.Namespace().HashKey(key)
	return start(ctx, cluster, shard, func(ctx context.Context, r *conn.Remote) (stream, error) {
		return r.KV.WaitKey(ctx, newRequest(cluster, key))
	})
}

// Lock joins the queue for the lock of a key, with a caller that has been waiting since the given time.
// The poll is woken when the caller should request the lock. It leaves the queue when it is closed.
func Lock(
	ctx context.Context, cluster *session.Cluster, lockShard *session.Shard, key []byte, since time.Time,
) (*Poll, error) {
	return start(ctx, cluster, lockShard, func(ctx context.Context, r *conn.Remote) (stream, error) {
		req := newRequest(cluster, key)
		req.WaitedMs = uint32(min(time.Since(since).Milliseconds(), math.MaxUint32))
		return r.KV.WaitLock(ctx, req)
	})
}

func newRequest(cluster *session.Cluster, key []byte) *kvdv1.WaitRequest {
	return &kvdv1.WaitRequest{NamespaceId: cluster.Namespace().ID, Key: key, Client: cluster.ClientID()}
}

func start(
	ctx context.Context, cluster *session.Cluster, shard *session.Shard,
	open func(context.Context, *conn.Remote) (stream, error),
) (*Poll, error) {
	p := &Poll{cluster: cluster, shard: shard, done: make(chan struct{})}
	call, cancelCall := context.WithTimeout(ctx, cluster.Config().CallTimeout)
	defer cancelCall()
	var responses stream
	var refusal error
	err := cluster.CallLeader(call, "wait", shard, func(attempt context.Context, r *conn.Remote) (err error) {
		// The stream outlasts the attempt, which limits only the wait for the first response.
		streamCtx, cancel := context.WithCancel(ctx)
		detach := context.AfterFunc(attempt, cancel)
		var accepted *kvdv1.WaitResponse
		responses, err = open(streamCtx, r)
		if err == nil {
			accepted, err = responses.Recv()
		}
		if !detach() {
			err = status.FromContextError(attempt.Err()).Err()
		}
		if err != nil {
			cancel()
			if cause := conn.FromRPC(r.Addr, err); conn.Overloaded(cause) {
				refusal = cause
				return nil // room may not appear for as long as the other waiters wait
			}
			return err
		}
		p.epoch = r.Epoch
		p.term = accepted.GetTerm()
		p.cancel = cancel
		return nil
	})
	if err := cmp.Or(err, refusal); err != nil {
		return nil, err
	}
	go func() {
		// If the poll has failed, the next one reports why.
		_, err := responses.Recv()
		p.woken = err == nil
		close(p.done)
	}()
	return p, nil
}

// An Event is the reason for which [Poll.Wait] has returned.
type Event int

// The events.
const (
	Woken  Event = iota + 1 // the caller is first in the queue of a free lock
	Ended                   // the poll is over, or its leader has been replaced
	Ticked                  // the poll goes on
)

// Wait waits for the poll's next event, or for a value from tick, which may be nil. It fails if ctx is
// done or the client is closed.
func (p *Poll) Wait(ctx context.Context, tick <-chan time.Time) (Event, error) {
	for {
		changed := p.cluster.Changed()
		if p.superseded() {
			return Ended, nil
		}
		select {
		case <-changed:
		case <-tick:
			return Ticked, nil
		case <-p.done:
			if p.woken {
				return Woken, nil
			}
			return Ended, ctx.Err()
		case <-ctx.Done():
			return Ended, ctx.Err()
		case <-p.cluster.Context().Done():
			return Ended, kvd.ErrClosed
		}
	}
}

// superseded reports whether the client knows of a later leader than the one that has accepted the poll.
func (p *Poll) superseded() bool {
	return p.epoch != p.cluster.Epoch() || p.cluster.Routes.Term(p.shard) > p.term
}

// Close ends the poll.
func (p *Poll) Close() { p.cancel() }

// Until repeats an attempt until it returns true, fails with an error that is not retryable, or ctx is
// done. In the last case the error wraps ctx.Err(). The delays of pace separate the starts of attempts,
// so there is no pause after one that has waited.
func Until(ctx context.Context, pace *backoff.Backoff, attempt func() (bool, error)) error {
	for {
		next := time.Now().Add(pace.Next())
		done, err := attempt()
		if conn.Overloaded(err) {
			next = next.Add(refusedInterval)
		}
		switch {
		case err == nil && done:
			return nil
		case err != nil && !conn.Retryable(err) && ctx.Err() == nil:
			return err
		case ctx.Err() == nil && syncutil.Sleep(ctx, time.Until(next)):
		case err == nil || errors.Is(ctx.Err(), err):
			return ctx.Err()
		default:
			return fmt.Errorf("%w (last attempt: %v)", ctx.Err(), err)
		}
	}
}
