package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/syncutil"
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
}

// OnWait registers f to be called before a backup or restore step is retried, and before any other
// operation is retried for lack of a leader. OnWait must be called before the Client is used. f may
// be called concurrently and several times per second, and must not block.
func (a *Client) OnWait(f func(WaitInfo)) { a.onWait = f }

// callMeta calls callAnyNode for a request served by the meta group leader.
func (a *Client) callMeta(ctx context.Context, op string, f rpcFunc) error {
	return a.callAnyNode(ctx, op, 0, a.cfg.ConnectTimeout, f)
}

// callAnyNode tries f on each node in turn, following hints to the shard's leader, until it
// succeeds, fails permanently or ctx is done. Each attempt is bounded by the time limit. It does not
// retry an ErrOutcomeUnknown.
func (a *Client) callAnyNode(ctx context.Context, op string, shard uint32, limit time.Duration, f rpcFunc) error {
	pause := a.newBackoff(uint64(shard))
	began := time.Now()
	// last holds each address's latest error. An error caused by ctx does not replace an earlier
	// one.
	last := make(map[string]error)
	var hinted string
	for {
		var failures []error
		addrs := a.addresses()
		if hinted != "" {
			addrs = append([]string{hinted}, addrs...)
			hinted = ""
		}
		for _, addr := range addrs {
			err := a.callAndDiagnose(ctx, addr, shard, limit, f)
			if err == nil {
				return nil
			}
			failures = append(failures, err)
			if ctx.Err() == nil || last[addr] == nil {
				last[addr] = err
			}
			if id := conn.LeaderHint(err); id != 0 {
				hinted = a.addressOf(ctx, id, addr)
			}
			if a.permanent(addr, err) || errors.Is(err, client.ErrOutcomeUnknown) ||
				errors.Is(err, client.ErrExhausted) {
				return fmt.Errorf("%s: %w", op, err)
			}
			if ctx.Err() != nil {
				break
			}
			if a.onWait != nil && errors.Is(err, client.ErrNoLeader) {
				end, _ := ctx.Deadline()
				a.onWait(WaitInfo{
					Op: op, Shard: shard, Elapsed: time.Since(began), Remaining: time.Until(end), Err: err,
				})
			}
			if hinted != "" {
				break
			}
		}
		if ctx.Err() != nil || allIncompatible(failures) || !syncutil.Sleep(ctx, pause.Next()) {
			return fmt.Errorf("%s: %w", op, retriesExhausted(ctx, sortFailures(a.addresses(), last)))
		}
	}
}

// permanent reports whether an error from addr makes trying other nodes pointless. If a configured
// endpoint belongs to another cluster, the configuration is wrong and the error is permanent. If
// another cluster has taken over a member's old address, only that member is unavailable.
func (a *Client) permanent(addr string, err error) bool {
	if errors.Is(err, client.ErrWrongCluster) {
		return slices.Contains(a.cfg.Endpoints, addr)
	}
	if errors.Is(err, client.ErrOrigin) {
		return !errors.Is(err, client.ErrUnavailable)
	}
	return conn.Permanent(err) && !errors.Is(err, client.ErrIncompatible)
}

func allIncompatible(errs []error) bool {
	return !slices.ContainsFunc(errs, func(err error) bool { return !errors.Is(err, client.ErrIncompatible) })
}

// sortFailures returns the errors in address order, except that ErrNoLeader errors come first
// because they are the likely root cause.
func sortFailures(addrs []string, last map[string]error) []error {
	var missing, others []error
	for _, addr := range addrs {
		switch err := last[addr]; {
		case err == nil:
		case errors.Is(err, client.ErrNoLeader):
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
	return conn.Join(failures)
}

func (a *Client) call(ctx context.Context, addr string, f rpcFunc) error {
	return a.callWithTimeout(ctx, addr, a.cfg.ConnectTimeout, f)
}

// callWithTimeout makes one attempt of f at addr, first binding the Client to a cluster if needed.
func (a *Client) callWithTimeout(ctx context.Context, addr string, limit time.Duration, f rpcFunc) error {
	r, err := a.pool.Get(addr)
	if err != nil {
		return err
	}
	if failures := a.pool.Discover(ctx); failures != nil {
		return conn.Join(failures)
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

// callLeader retries f on the shard's leader until it succeeds, fails permanently or ctx is done.
// Each attempt is bounded by the given time limit. f must be idempotent because it is retried even
// if its outcome is unknown.
func (a *Client) callLeader(ctx context.Context, op string, shard uint32, limit time.Duration, f rpcFunc) error {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	backoff := a.newBackoff(uint64(shard))
	next := a.leaders.get(shard)
	began := time.Now()
	var readOnlyErr error
	var readOnlySince time.Time // start of the current run of ErrReadOnly responses
	var last []error
	for tries := 0; ; tries++ {
		addrs := a.addresses()
		addr := next
		if addr == "" {
			addr = addrs[tries%len(addrs)]
		}
		err := a.callWithTimeout(ctx, addr, limit, f)
		if err == nil {
			a.leaders.set(shard, addr)
			return nil
		}
		if ctx.Err() == nil || last == nil {
			last = append(last, err)
			last = last[max(0, len(last)-len(addrs)):]
		}
		if a.permanent(addr, err) {
			return fmt.Errorf("%s: %w", op, err)
		}
		next = ""
		if id := conn.LeaderHint(err); id != 0 && tries%3 != 2 {
			if hinted := a.addressOf(ctx, id, addr); hinted != "" && hinted != addr {
				next = hinted
				readOnlySince = (time.Time{})
				if ctx.Err() == nil {
					continue
				}
			}
		}
		if errors.Is(err, client.ErrExhausted) || errors.Is(err, client.ErrReadOnly) {
			next = addr // only the leader returns these errors
		}
		switch {
		case ctx.Err() != nil: // an interrupted attempt does not show whether the leader is still read-only
		case !errors.Is(err, client.ErrReadOnly):
			readOnlySince, readOnlyErr = time.Time{}, nil
		case readOnlySince.IsZero():
			readOnlySince = time.Now()
			readOnlyErr = err
		case time.Since(readOnlySince) >= a.readOnlyTimeout:
			return fmt.Errorf("%s: %w", op, err)
		}
		if a.onWait != nil && ctx.Err() == nil {
			end, _ := ctx.Deadline()
			if giveUpAt := readOnlySince.Add(a.readOnlyTimeout); !readOnlySince.IsZero() && giveUpAt.Before(end) {
				end = giveUpAt
			}
			a.onWait(WaitInfo{Op: op, Shard: shard, Elapsed: time.Since(began), Remaining: time.Until(end), Err: err})
		}
		noKVD := len(last) >= len(addrs) && allIncompatible(last)
		if ctx.Err() != nil || noKVD || !syncutil.Sleep(ctx, max(backoff.Next(), conn.RetryAfter(err))) {
			if readOnlyErr != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
				// Report the full disk rather than the timeout that it caused.
				return fmt.Errorf("%s: %w", op, readOnlyErr)
			}
			return fmt.Errorf("%s: %w", op, retriesExhausted(ctx, last))
		}
	}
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
	return &backoff.Backoff{Min: a.cfg.RetryMin, Max: a.cfg.RetryMax, Jitter: func() float64 { return a.cfg.Jitter(id) }}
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
	if !errors.As(err, &e) || !errors.Is(err, client.ErrUnavailable) {
		return err
	}
	text := ""
	switch {
	case conn.ReasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_LEADER && conn.LeaderHint(err) == 0:
		text = e.Message
	case e.TimedOut && status != nil:
		text = fmt.Sprintf("node at %s: %s", addr, describeLeaderWait(status, shard))
	default:
		return err
	}
	return &conn.Error{Class: client.ErrNoLeader, Detail: e.Detail, Message: text, Ambiguous: e.Ambiguous}
}

// describeLeaderWait uses a node's status to explain why a request to the shard's leader timed out.
func describeLeaderWait(st *kvdv1.StatusResponse, shard uint32) string {
	group := fmt.Sprintf("shard %d", shard)
	if shard == 0 {
		group = "the meta group"
	}
	i := slices.IndexFunc(st.GetShards(), func(s *kvdv1.ShardStatus) bool { return s.GetShard() == shard })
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
