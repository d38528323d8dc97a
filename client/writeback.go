package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// WritesBack reports whether the namespace is writable and has an origin.
//
// A write or delete in such a namespace returns once a quorum has it, and is dirty until the cluster
// has repeated it in the origin. It takes effect there only after all that were acknowledged before it
// began, except for logs (see [AsLog]). It replaces whatever the origin has, unless it has a condition,
// appends, or has waited for more than ten minutes. Keys must be relative paths, and values cannot
// expire. At the namespace's dirty limit, writes wait for the origin and then fail with [ErrDirtyLimit].
// The Client logs a warning once a minute while its writes wait, or while uploads are blocked.
func (c *Client) WritesBack() bool { return c.cluster.Namespace().WritesBack && c.revision == "" }

// Backlog describes writes and deletes that the origin does not have yet. Its fields are:
//
//	Changes    int64         // the number of writes and deletes
//	Bytes      int64         // their size
//	SentBytes  int64         // the part of Bytes that has been sent ahead as parts of large values
//	Age        time.Duration // of the oldest
//	Limit      int64         // the namespace's dirty limit, in bytes
//	BlockedKey string        // the key of the oldest change that is failing
//	Err        error         // why it fails, or nil
//	Loss       error         // an [ErrPossibleLoss] that has not been acknowledged, or nil
//
// Two more describe the namespace's whole life:
//
//	Replaced     int64  // objects of other programs that it has overwritten or deleted in the origin
//	LastReplaced string // the key of the latest
type Backlog = conn.Backlog

// Backlog describes all dirty writes and deletes. It is zero unless [Client.WritesBack].
func (c *Client) Backlog(ctx context.Context) (Backlog, error) {
	if !c.WritesBack() {
		return Backlog{}, nil
	}
	b, err := c.backlog(ctx, "get backlog", &kvdv1.BacklogRequest{NamespaceId: c.cluster.Namespace().ID})
	return conn.BacklogOf(b), err
}

// Flush waits until the origin has every write and delete under prefix that was acknowledged before the
// call. That implies waiting for the earlier ones under other prefixes. Unless [Client.WritesBack], it
// returns nil at once.
//
// If progress is not nil, Flush calls it several times per second with what it still waits for.
//
// Flush waits through an outage of the origin until ctx is done. It fails as soon as a change meets an
// obstacle that needs an operator: [ErrOriginConflict], [ErrOriginDenied], [ErrOriginFull] or another
// [ErrOrigin]. The changes stay queued in any case. If writes may have been lost, Flush waits for the
// others and then returns [ErrPossibleLoss].
func (c *Client) Flush(ctx context.Context, prefix []byte, progress func(Backlog)) error {
	if !c.WritesBack() {
		return nil
	}
	req := &kvdv1.BacklogRequest{NamespaceId: c.cluster.Namespace().ID, Prefix: prefix}
	var began time.Time
	var left Backlog
	for {
		elapsed := time.Since(began)
		b, err := c.backlog(ctx, "flush", req)
		switch {
		case err != nil && left.Err != nil && ctx.Err() != nil:
			return fmt.Errorf("flush: %w with %d changes left: %w", ctx.Err(), left.Changes, left.Err)
		case err != nil:
			return err
		}
		left = conn.BacklogOf(b)
		if progress != nil {
			progress(left)
		}
		if left.Changes == 0 && left.Loss != nil {
			return fmt.Errorf("flush: %w", left.Loss)
		}
		if left.Changes == 0 {
			return nil
		}
		// An error from before the call may have been remedied since.
		current := req.Wait && b.GetErrorAgeMs() < elapsed.Milliseconds()
		if left.Err != nil && current && !Retryable(left.Err) {
			return fmt.Errorf("flush: %w", errors.Join(left.Err, left.Loss))
		}
		if !req.Wait {
			began = time.Now()
			req.Through = b.GetThrough()
			req.Wait = true
		}
	}
}

func (c *Client) backlog(ctx context.Context, op string, req *kvdv1.BacklogRequest) (b *kvdv1.Backlog, err error) {
	err = c.callQueue(ctx, op, func(ctx context.Context, queue kvdv1.WriteBackClient) (err error) {
		b, err = queue.GetBacklog(ctx, req)
		return err
	})
	return b, err
}

// ListInWriteOrder returns the keys under prefix, without values, from the oldest to the newest. It is
// meant for a namespace that [Client.WritesBack]: copying them one by one in this order, or deleting them
// in the reverse, never leaves the origin with a marker that lacks the files written before it.
//
// Objects that the cluster knows only from the origin come first, by modification time. That is coarse,
// so within one time the smaller objects, which markers are, count as newer.
func (c *Client) ListInWriteOrder(ctx context.Context, prefix []byte) ([]Item, error) {
	var listed, written []Item
	for item, err := range c.List(ctx, prefix, KeysOnly()) {
		switch {
		case err != nil:
			return nil, err
		case !item.Written:
			listed = append(listed, item)
		default:
			written = append(written, item)
		}
	}
	slices.SortStableFunc(listed, func(a, b Item) int { return cmp.Or(a.ModTime.Compare(b.ModTime), cmp.Compare(b.Size, a.Size)) })
	slices.SortStableFunc(written, func(a, b Item) int { return cmp.Compare(a.Version, b.Version) })
	return append(listed, written...), nil
}

// A Resolution decides a conflict between a dirty change and the origin.
type Resolution int

const (
	// Overwrite applies the change to whatever the origin has now.
	Overwrite = Resolution(kvdv1.ResolveRequest_RESOLUTION_OVERWRITE)
	// Discard drops all dirty changes of the key, which then has the origin's value. It also works
	// for a key that is blocked for another reason, such as a name that the origin rejects.
	//
	// If the key's oldest changes have lost their data, as a copy does whose source has left the origin,
	// Discard drops only those, and the later ones are uploaded. While the origin is down, it assumes
	// that of a first change that is such a copy.
	Discard = Resolution(kvdv1.ResolveRequest_RESOLUTION_DISCARD)
)

// Resolve unblocks a key that [Backlog] reports, even while the origin is down. It returns [ErrNotFound] if
// the key has no dirty change, and requires admin permission on the namespace.
func (c *Client) Resolve(ctx context.Context, key []byte, r Resolution) error {
	req := &kvdv1.ResolveRequest{NamespaceId: c.cluster.Namespace().ID, Key: key, Resolution: kvdv1.ResolveRequest_Resolution(r)}
	var resp *kvdv1.ResolveResponse
	err := c.callQueue(ctx, "resolve", func(ctx context.Context, queue kvdv1.WriteBackClient) (err error) {
		resp, err = queue.Resolve(ctx, req)
		return err
	})
	if err == nil && !resp.GetFound() {
		return fmt.Errorf("resolve %q: %w: the key has no change to upload; kvctl flush shows which key is blocked", key, ErrNotFound)
	}
	return err
}

// prune makes reads under a prefix see the origin's changes that a refresh has found.
func (c *Client) prune(ctx context.Context, prefix []byte) error {
	if !c.cluster.Namespace().WritesBack {
		return nil
	}
	return c.callQueue(ctx, "refresh", func(ctx context.Context, queue kvdv1.WriteBackClient) error {
		_, err := queue.Prune(ctx, &kvdv1.PruneRequest{NamespaceId: c.cluster.Namespace().ID, Prefix: prefix})
		return err
	})
}

// callQueue sends an idempotent request to the node that leads the namespace's upload queue.
func (c *Client) callQueue(ctx context.Context, op string, rpc func(context.Context, kvdv1.WriteBackClient) error) error {
	ctx, cancel := c.cluster.WithDeadline(ctx)
	defer cancel()
	_, shard := c.cluster.HashKey(layout.WatermarkKey(c.cluster.Namespace().ID))
	call := session.LeaderCall{Cluster: c.cluster, Shard: shard, Op: op}
	var originErr error // another node would not do better
	err := call.Run(ctx, func(ctx context.Context, _ *session.Node, r *conn.Remote) error {
		err := conn.Idempotent(conn.FromRPC(r.Addr, rpc(ctx, r.WriteBack)))
		if errors.Is(err, ErrOrigin) {
			originErr = fmt.Errorf("%s: %w", op, err)
			return nil
		}
		return err
	})
	return errors.Join(err, originErr)
}

// precondition returns the condition of a put.
func (c *Client) precondition(ctx context.Context, key []byte, o WriteOption) (*kvdv1.Precondition, error) {
	p := o.precondition()
	if p == nil {
		return nil, nil
	}
	return c.withUnwrittenVersion(ctx, key, p)
}

// withUnwrittenVersion completes the condition, which may be nil, of a write that depends on the key's
// current value. A shard knows nothing of the keys that only the origin has.
func (c *Client) withUnwrittenVersion(ctx context.Context, key []byte, p *kvdv1.Precondition) (*kvdv1.Precondition, error) {
	if !c.WritesBack() {
		return p, nil
	}
	o, err := c.objects.Lookup(ctx, key, read.Options{Consistency: read.Linearizable, OmitValue: true})
	if err != nil && !errors.Is(err, ErrNotFound) {
		return nil, err
	}
	p = cmp.Or(p, &kvdv1.Precondition{})
	p.UnwrittenVersion = o.Version
	return p, nil
}
