package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/leader"
)

// rpcFunc makes one attempt at an RPC. It must classify its error with conn.FromRPC.
type rpcFunc func(ctx context.Context, r *conn.Remote) error

// WaitInfo describes an operation that is about to be retried. See [Client.OnWait].
type WaitInfo struct {
	Op        string        // name of the operation
	Shard     uint32        // shard whose leader is needed; 0 is the meta group
	Elapsed   time.Duration // time since the operation started
	Remaining time.Duration // time until the client stops retrying
	Err       error         // error from the latest attempt
	// Uploads is set if a new grant or namespace waits for the uploads under its URL. Remaining is then zero.
	Uploads bool
}

// OnWait registers f to be called before a backup or restore step is retried, and before any other
// operation is retried for lack of a leader or because of uploads. OnWait must be called before the
// Client is used. f may be called concurrently and several times per second, and must not block.
func (a *Client) OnWait(f func(WaitInfo)) { a.onWait = f }

// callMeta calls callOnce for a request served by the meta group leader.
func (a *Client) callMeta(ctx context.Context, op string, f rpcFunc) error {
	return a.callOnce(ctx, op, 0, a.cfg.ConnectTimeout, f)
}

// callChange is like callMeta for a change that the node saves in the cluster's state before it answers.
func (a *Client) callChange(ctx context.Context, op string, f rpcFunc) error {
	return a.awaitUploads(ctx, op, func() error { return a.callOnce(ctx, op, 0, 2*a.cfg.ConnectTimeout, f) })
}

// awaitUploads repeats a call that gives a URL its own namespace, for as long as the cluster answers that it has
// uploads under that URL. Those can take hours, so only ctx limits the wait, and each call has its own timeout.
func (a *Client) awaitUploads(ctx context.Context, op string, call func() error) error {
	began := time.Now()
	for {
		err := call()
		delay := conn.RetryAfter(err)
		if conn.ReasonOf(err) != kvdv1.ErrorDetail_REASON_DIRTY || delay == 0 {
			return err
		}
		if a.onWait != nil {
			a.onWait(WaitInfo{Op: op, Elapsed: time.Since(began), Err: err, Uploads: true})
		}
		if !syncutil.Sleep(ctx, delay) {
			return conn.WithContextError(fmt.Errorf("%w: %v", kvd.ErrUnavailable, err), ctx.Err())
		}
	}
}

// callOnce delivers f to the shard's leader, or to a node that forwards it. It does not retry an
// ErrOutcomeUnknown. Each attempt is bounded by the time limit.
func (a *Client) callOnce(ctx context.Context, op string, shard uint32, limit time.Duration, f rpcFunc) error {
	r := &route{a: a, op: op, shard: shard}
	r.send = func(ctx context.Context, addr string) error { return a.callAndDiagnose(ctx, addr, shard, limit, f) }
	return r.run(ctx)
}

// callLeader is like callOnce for an idempotent step of a long operation. It retries the step even if
// its outcome is unknown, and reports every wait.
func (a *Client) callLeader(ctx context.Context, op string, shard uint32, limit time.Duration, f rpcFunc) error {
	step := func(ctx context.Context, remote *conn.Remote) error { return conn.Idempotent(f(ctx, remote)) }
	r := &route{a: a, op: op, shard: shard, isStep: true}
	r.send = func(ctx context.Context, addr string) error { return a.callAndDiagnose(ctx, addr, shard, limit, step) }
	return r.run(ctx)
}

// callAnyNode is like callMeta for a read that needs no token. It does not first discover the cluster's
// ID, which only an authenticated caller can do.
func (a *Client) callAnyNode(ctx context.Context, op string, f rpcFunc) error {
	r := &route{a: a, op: op}
	r.send = func(ctx context.Context, addr string) error { return a.callNode(ctx, addr, a.cfg.ConnectTimeout, f) }
	return r.run(ctx)
}

// A route implements leader.Route without sessions: it tries the node that last served the shard, and
// then each known address in turn.
type route struct {
	a      *Client
	op     string
	shard  uint32
	send   func(ctx context.Context, addr string) error // makes one attempt
	isStep bool

	began    time.Time
	addr     string           // the node to try, or "" for the next in turn
	turns    int              // the number of nodes that were tried in turn
	failures map[string]error // each address's latest error
}

func (r *route) run(ctx context.Context) error {
	ctx, cancel := r.a.withDeadline(ctx)
	defer cancel()
	r.began = time.Now()
	r.addr = r.a.leaders.get(r.shard)
	r.failures = map[string]error{}
	call := leader.Call{Op: r.op, Backoff: r.a.newBackoff(uint64(r.shard))}
	return call.Run(ctx, r)
}

func (r *route) Try(ctx context.Context) error {
	if r.addr == "" {
		addrs := r.a.addresses()
		r.addr = addrs[r.turns%len(addrs)]
		r.turns++
	}
	err := r.send(ctx, r.addr)
	if err == nil {
		r.a.leaders.set(r.shard, r.addr)
		return nil
	}
	if ctx.Err() == nil || r.failures[r.addr] == nil { // an error caused by ctx says the least
		r.failures[r.addr] = err
	}
	return err
}

func (r *route) Redirect(ctx context.Context, node uint64) bool {
	addr := r.a.addressOf(ctx, node, r.addr)
	if addr == "" || addr == r.addr {
		return false
	}
	r.addr = addr
	return true
}

func (r *route) Reroute(context.Context) { r.addr = "" }

func (r *route) Wait(ctx context.Context, d time.Duration, cause error) {
	if r.a.onWait != nil && (r.isStep || errors.Is(cause, kvd.ErrNoLeader)) {
		end, _ := ctx.Deadline()
		r.a.onWait(WaitInfo{
			Op:        r.op,
			Shard:     r.shard,
			Elapsed:   time.Since(r.began),
			Remaining: time.Until(end),
			Err:       cause,
		})
	}
	syncutil.Sleep(ctx, d)
}

func (r *route) Abandon(ctx context.Context, last error) error {
	r.a.leaders.set(r.shard, "") // the node may hang for longer than the next call's deadline too
	refused := errors.Is(last, kvd.ErrReadOnly) || errors.Is(last, kvd.ErrExhausted)
	switch {
	case errors.Is(ctx.Err(), context.Canceled):
		return fmt.Errorf("%s: %w", r.op, context.Canceled)
	case last == nil:
		return fmt.Errorf("%s: %w: %w", r.op, kvd.ErrUnavailable, ctx.Err())
	case refused: // report the cause rather than the timeout
		return conn.WithContextError(fmt.Errorf("%s: %w", r.op, last), ctx.Err())
	}
	failures := conn.Join(sortFailures(r.a.addresses(), r.failures))
	return conn.WithContextError(fmt.Errorf("%s: %w", r.op, failures), ctx.Err())
}

// Permanent implements leader.Route. If a configured endpoint belongs to another cluster, the
// configuration is wrong. If another cluster or program has taken over a member's old address, only
// that member is unavailable.
func (r *route) Permanent(err error) bool {
	switch {
	case errors.Is(err, kvd.ErrWrongCluster):
		return slices.Contains(r.a.cfg.Endpoints, r.addr)
	case errors.Is(err, kvd.ErrIncompatible):
		mayBeKVD := func(addr string) bool { return !errors.Is(r.failures[addr], kvd.ErrIncompatible) }
		return !slices.ContainsFunc(r.a.addresses(), mayBeKVD)
	case errors.Is(err, kvd.ErrOrigin):
		return !errors.Is(err, kvd.ErrUnavailable)
	}
	return conn.Permanent(err)
}

// sortFailures returns the errors in address order, except that ErrNoLeader errors come first
// because they are the likely root cause.
func sortFailures(addrs []string, last map[string]error) []error {
	var missing, others []error
	for _, addr := range addrs {
		switch err := last[addr]; {
		case err == nil:
		case errors.Is(err, kvd.ErrNoLeader):
			missing = append(missing, err)
		default:
			others = append(others, err)
		}
	}
	return slices.Concat(missing, others)
}

func retriesExhausted(ctx context.Context, failures []error) error {
	if errors.Is(ctx.Err(), context.Canceled) {
		return context.Canceled
	}
	return conn.WithContextError(conn.Join(failures), ctx.Err())
}

func (a *Client) call(ctx context.Context, addr string, f rpcFunc) error {
	return a.callWithTimeout(ctx, addr, a.cfg.ConnectTimeout, f)
}

// callWithTimeout makes one attempt of f at addr, first binding the Client to a cluster if needed.
func (a *Client) callWithTimeout(ctx context.Context, addr string, limit time.Duration, f rpcFunc) error {
	if failures := a.pool.Discover(ctx); failures != nil {
		return conn.WithContextError(conn.Join(failures), ctx.Err())
	}
	return a.callNode(ctx, addr, limit, f)
}

// callNode is like callWithTimeout, but leaves the Client unbound if it does not know its cluster yet.
func (a *Client) callNode(ctx context.Context, addr string, limit time.Duration, f rpcFunc) error {
	r, err := a.pool.Get(addr)
	if err != nil {
		return err
	}
	attempt, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	err = f(attempt, r)
	// gRPC can report an expired deadline before ctx does. Wait for ctx to expire too, because
	// callers use ctx.Err to recognize the timeout and report the more useful error of an earlier
	// attempt instead.
	if end, ok := ctx.Deadline(); ok && time.Until(end) <= 0 {
		<-ctx.Done()
	}
	return err
}

// addressOf returns the address of a node, or "" if it is unknown. If necessary, it fetches the
// member list from the node whose address is passed as via.
func (a *Client) addressOf(ctx context.Context, id uint64, via string) string {
	for range 2 {
		a.mu.Lock()
		addr := a.mu.members[id]
		a.mu.Unlock()
		if addr != "" {
			return addr
		}
		if _, err := a.fetchStatus(ctx, via); err != nil {
			return ""
		}
	}
	return ""
}

// shardLeaders caches the address of each shard's last known leader.
type shardLeaders struct {
	sync.Mutex
	addr map[uint32]string
}

func (l *shardLeaders) get(shard uint32) string {
	l.Lock()
	defer l.Unlock()
	return l.addr[shard]
}

func (l *shardLeaders) set(shard uint32, addr string) {
	l.Lock()
	defer l.Unlock()
	if l.addr == nil {
		l.addr = map[uint32]string{}
	}
	l.addr[shard] = addr
}

func (a *Client) newBackoff(id uint64) *backoff.Backoff {
	p := &a.cfg.Params
	return &backoff.Backoff{Min: p.RetryMin, Max: p.RetryMax, Jitter: func() float64 { return p.Jitter(id) }}
}

// callAndDiagnose calls f at addr and returns ErrNoLeader if the node is responsive but the shard's
// leader is not. A node waiting for a leader times out just as a hung node does, so a slow call
// triggers a status request to distinguish the two.
func (a *Client) callAndDiagnose(ctx context.Context, addr string, shard uint32, limit time.Duration, f rpcFunc) error {
	var status *kvdv1.StatusResponse // set only if the call is slow and the node responds
	err := a.callWithTimeout(ctx, addr, limit, func(ctx context.Context, r *conn.Remote) error {
		statusCtx, cancel := context.WithCancel(ctx)
		var wg sync.WaitGroup
		wg.Go(func() {
			end, _ := ctx.Deadline() // callWithTimeout always sets one
			late := time.NewTimer(time.Until(end) / 2)
			defer late.Stop()
			select {
			case <-late.C:
				status, _ = a.fetchStatus(statusCtx, addr)
			case <-statusCtx.Done():
			}
		})
		err := f(ctx, r)
		cancel()
		wg.Wait()
		return err
	})
	var e *conn.Error
	if !errors.As(err, &e) || !errors.Is(err, kvd.ErrUnavailable) {
		return err
	}
	text := ""
	switch {
	case conn.ReasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_LEADER && conn.LeaderHint(err) == 0:
		text = e.Message
	case e.TimedOut && status != nil:
		text = fmt.Sprintf("%s: %s", conn.NodeName(addr), describeLeaderWait(status, shard))
	default:
		return err
	}
	return &conn.Error{Class: kvd.ErrNoLeader, Detail: e.Detail, Message: text, Ambiguous: e.Ambiguous}
}

// describeLeaderWait uses a node's status to explain why a request to the shard's leader timed out.
func describeLeaderWait(st *kvdv1.StatusResponse, shard uint32) string {
	group := fmt.Sprintf("shard %d", shard)
	if shard == 0 {
		group = "the meta group"
	}
	i := slices.IndexFunc(st.GetShards(), func(s *kvdv1.ShardReplica) bool { return s.GetShard() == shard })
	if i < 0 { // the node has no replica, or the caller lacks permission to list it
		return "timed out waiting for the leader of " + group
	}
	switch leader := st.GetShards()[i].GetLeaderNode(); leader {
	case 0:
		return fmt.Sprintf("no known leader for %s", group)
	case st.GetNodeId():
		return fmt.Sprintf("request timed out on the leader of %s; check that it can reach the other nodes", group)
	default:
		return fmt.Sprintf("timed out waiting for node %d, the last known leader of %s", leader, group)
	}
}
