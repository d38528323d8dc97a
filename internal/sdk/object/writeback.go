package object

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/storage/layout"
)

// WritesBack reports whether the client writes to an origin.
func (ns *Namespace) WritesBack() bool {
	return ns.direct != nil || (ns.hasQueue() && ns.Info().WritesBack)
}

// hasQueue reports whether the namespace can have dirty changes, by this client or by others.
func (ns *Namespace) hasQueue() bool {
	_, ok := ns.finder.(*liveFinder)
	return ok
}

// Backlog describes all dirty writes and deletes.
func (ns *Namespace) Backlog(ctx context.Context) (kvd.Backlog, error) {
	if !ns.hasQueue() {
		return kvd.Backlog{}, nil
	}
	b, err := ns.backlog(ctx, "get backlog", &kvdv1.BacklogRequest{NamespaceId: ns.Info().ID})
	return conn.BacklogOf(b), err
}

// Flush waits until the origin has the earlier changes under prefix, or one of them needs an operator.
func (ns *Namespace) Flush(ctx context.Context, prefix []byte, progress func(kvd.Backlog)) error {
	succeeded := func() {}
	if f, ok := ns.finder.(*liveFinder); ok && string(prefix) == ns.Info().Prefix {
		succeeded = f.origin.own.beginFlush()
	}
	if err := ns.flushQueue(ctx, &kvdv1.BacklogRequest{Prefix: prefix}, progress); err != nil {
		return err
	}
	succeeded()
	return nil
}

// flushQueue completes a request that selects some changes, and waits for their uploads.
func (ns *Namespace) flushQueue(ctx context.Context, req *kvdv1.BacklogRequest, progress func(kvd.Backlog)) error {
	namespace := ns.Info()
	if namespace.Timeline != nil && !namespace.WritesBack {
		return fmt.Errorf("flush: %w: %s is not the writable one that the client first opened, and writes "+
			"may have been lost; restart the job from its last complete checkpoint",
			kvd.ErrFenced, objecturl.Describe(namespace.Name))
	}
	if !ns.hasQueue() {
		return nil
	}
	req.NamespaceId = namespace.ID
	req.Flush = true
	req.Writer = ns.layers.Cluster.Config().Writable
	req.Timeline = namespace.Timeline
	return ns.flush(ctx, req, progress)
}

func (ns *Namespace) flush(ctx context.Context, req *kvdv1.BacklogRequest, progress func(kvd.Backlog)) error {
	var began time.Time // when the first request that waits was sent
	if req.Wait {
		began = time.Now()
	}
	var left kvd.Backlog
	var overlaps []uint32
	for {
		elapsed := time.Since(began)
		b, err := ns.backlog(ctx, "flush", req)
		switch {
		case err != nil && left.Err != nil && ctx.Err() != nil:
			return fmt.Errorf("flush: %w with %d changes left: %w", ctx.Err(), left.Changes, left.Err)
		case err != nil:
			return err
		}
		if b.GetChanges() == 0 && b.GetErrorAgeMs() >= time.Since(began).Milliseconds() {
			// The error reports a change that was discarded before this flush began, and so does
			// not concern it.
			b.Error = nil
		}
		left = conn.BacklogOf(b)
		overlaps = append(overlaps, b.GetOverlaps()...)
		if progress != nil {
			progress(left)
		}
		if failure := errors.Join(left.Err, left.Loss); left.Changes == 0 && failure != nil {
			return fmt.Errorf("flush: %w", failure)
		}
		if left.Changes == 0 {
			return ns.flushOverlaps(ctx, req.GetPrefix(), overlaps, progress)
		}
		// An error from before the call may have been remedied since.
		current := req.Wait && b.GetErrorAgeMs() < elapsed.Milliseconds()
		if left.Err != nil && current && !conn.Retryable(left.Err) {
			return fmt.Errorf("flush: %w", errors.Join(left.Err, left.Loss))
		}
		if !req.Wait {
			began = time.Now()
			req.Through = b.GetThrough()
			req.Wait = true
		}
	}
}

// flushOverlaps flushes what other namespaces have written under a prefix of this one.
func (ns *Namespace) flushOverlaps(
	ctx context.Context, prefix []byte, overlaps []uint32, progress func(kvd.Backlog),
) error {
	for _, other := range overlaps {
		req := &kvdv1.BacklogRequest{NamespaceId: ns.Info().ID, Overlap: other, Prefix: prefix, Flush: true}
		if err := ns.flush(ctx, req, progress); err != nil {
			return err
		}
	}
	return nil
}

func (ns *Namespace) backlog(ctx context.Context, op string, req *kvdv1.BacklogRequest) (b *kvdv1.Backlog, err error) {
	owner := cmp.Or(req.GetOverlap(), req.GetNamespaceId())
	err = ns.callQueueOf(ctx, owner, op, func(ctx context.Context, queue kvdv1.WriteBackClient) (err error) {
		b, err = queue.GetBacklog(ctx, req)
		return err
	})
	return b, err
}

// Resolve unblocks a key whose change cannot be uploaded.
func (ns *Namespace) Resolve(ctx context.Context, key []byte, r kvdv1.ResolveRequest_Resolution) error {
	req := &kvdv1.ResolveRequest{NamespaceId: ns.Info().ID, Key: key, Resolution: r}
	var resp *kvdv1.ResolveResponse
	err := ns.callQueue(ctx, "resolve", func(ctx context.Context, queue kvdv1.WriteBackClient) (err error) {
		resp, err = queue.Resolve(ctx, req)
		return err
	})
	if err == nil && !resp.GetFound() {
		return errNotQueued(key)
	}
	return err
}

func errNotQueued(key []byte) error {
	return fmt.Errorf("resolve %q: %w: the key has no change to upload; kvctl flush URL shows which key is blocked",
		key, kvd.ErrNotFound)
}

// Rollback is the plan of a rollback. Package core re-exports and documents it.
type Rollback struct {
	Changes int64             `json:"changes"`
	Bytes   int64             `json:"bytes"`
	Earlier int64             `json:"earlier_changes"`
	Listed  []DiscardedChange `json:"listed"`
	URL     string            `json:"-"`

	key           []byte // nil for a rollback of the lost changes
	from, through uint64 // log indexes
}

// DiscardedChange is one of a Rollback's changes.
type DiscardedChange struct {
	Key    string `json:"key"`
	Delete bool   `json:"delete"`
	Size   int64  `json:"size"`
	Lost   bool   `json:"lost"`
}

// PlanRollback describes the lost changes under the client's URL, and those that wait for them.
func (ns *Namespace) PlanRollback(ctx context.Context) (Rollback, error) {
	return ns.planRollback(ctx, nil)
}

// PlanRollbackOf describes the queued changes of a key, and those that wait for them.
func (ns *Namespace) PlanRollbackOf(ctx context.Context, key []byte) (Rollback, error) {
	r, err := ns.planRollback(ctx, key)
	if err == nil && r.Changes == 0 {
		return r, errNotQueued(key)
	}
	return r, err
}

func (ns *Namespace) planRollback(ctx context.Context, key []byte) (Rollback, error) {
	plan, err := ns.rollback(ctx, Rollback{key: key})
	r := Rollback{
		URL:     plan.GetUrl(),
		key:     key,
		Changes: plan.GetChanges(),
		Bytes:   plan.GetBytes(),
		Earlier: plan.GetEarlierChanges(),
		from:    plan.GetFrom(),
		through: plan.GetThrough(),
	}
	for _, c := range plan.GetListed() {
		r.Listed = append(r.Listed,
			DiscardedChange{Key: string(c.GetKey()), Delete: c.GetDelete(), Size: c.GetSize(), Lost: c.GetLost()})
	}
	return r, err
}

// rollbackInterval is how often RollBack asks whether the earlier changes of its keys have been uploaded.
const rollbackInterval = 500 * time.Millisecond

// RollBack discards the changes of a plan, once the origin has the earlier changes of their keys.
func (ns *Namespace) RollBack(ctx context.Context, r Rollback) error {
	if r.from == 0 {
		return nil
	}
	for {
		plan, err := ns.rollback(ctx, r)
		switch {
		case err != nil, plan.GetDone():
			return err
		case plan.GetChanges() == 0:
			return fmt.Errorf("roll back: %w: no change is lost or blocked any longer; kvctl flush URL shows what is left",
				kvd.ErrConflict)
		case plan.GetFrom() != r.from, plan.GetThrough() != r.through:
			return fmt.Errorf("roll back: %w: the changes to discard are no longer those of the plan; make a new one",
				kvd.ErrConflict)
		}
		if !syncutil.Sleep(ctx, rollbackInterval) {
			return fmt.Errorf("roll back: earlier changes of the same keys must reach the bucket first: %w", ctx.Err())
		}
	}
}

// AcknowledgeLoss ends the reports of the losses under the client's URL.
func (ns *Namespace) AcknowledgeLoss(ctx context.Context) error {
	req := &kvdv1.AcknowledgeLossRequest{NamespaceId: ns.Info().ID, Prefix: []byte(ns.Info().Prefix)}
	return ns.callQueue(ctx, "acknowledge the loss", func(ctx context.Context, queue kvdv1.WriteBackClient) error {
		_, err := queue.AcknowledgeLoss(ctx, req)
		return err
	})
}

func (ns *Namespace) rollback(ctx context.Context, r Rollback) (plan *kvdv1.RollbackPlan, err error) {
	req := &kvdv1.RollbackRequest{
		NamespaceId: ns.Info().ID,
		Prefix:      []byte(ns.Info().Prefix),
		From:        r.from,
		Through:     r.through,
	}
	if r.key != nil {
		req.Prefix = r.key
		req.IsKey = true
	}
	err = ns.callQueue(ctx, "roll back", func(ctx context.Context, queue kvdv1.WriteBackClient) (err error) {
		plan, err = queue.Rollback(ctx, req)
		return err
	})
	return plan, err
}

// callQueue sends an idempotent request to the node that leads the namespace's upload queue.
func (ns *Namespace) callQueue(
	ctx context.Context, op string, rpc func(context.Context, kvdv1.WriteBackClient) error,
) error {
	return ns.callQueueOf(ctx, ns.Info().ID, op, rpc)
}

func (ns *Namespace) callQueueOf(
	ctx context.Context, namespace uint32, op string, rpc func(context.Context, kvdv1.WriteBackClient) error,
) error {
	if err := ns.destination.requireCluster(); err != nil {
		return fmt.Errorf("%s: %w", op, err)
	}
	cluster := ns.layers.Cluster
	_, shard := cluster.Namespace().HashKey(layout.WatermarkKey(namespace))
	// An error of the origin is kept from CallLeader, which would retry it on other nodes in vain.
	var originErr error
	err := cluster.CallLeader(ctx, op, shard, func(ctx context.Context, r *conn.Remote) error {
		err := rpc(ctx, r.WriteBack)
		if cause := conn.FromRPC(r.Addr, err); errors.Is(cause, kvd.ErrOrigin) {
			originErr = fmt.Errorf("%s: %w", op, cause)
			return nil
		}
		return err
	})
	return cmp.Or(err, originErr)
}

// withUnwrittenVersion returns the precondition, which may be nil, of a write that depends on the
// key's current value. A shard checks preconditions against records, and so would take a key that
// only the origin has for absent. In a cache namespace, the client therefore looks the key up and
// includes the version that it has found, which the shard uses if the key has no record.
func (ns *Namespace) withUnwrittenVersion(
	ctx context.Context, key []byte, opts *WriteOptions,
) (*kvdv1.Precondition, error) {
	p := opts.precondition()
	if !ns.hasQueue() {
		return p, nil
	}
	o, err := ns.Lookup(ctx, key, read.Options{Consistency: read.Linearizable, OmitValue: true})
	if err != nil && !errors.Is(err, kvd.ErrNotFound) {
		return nil, err
	}
	p = cmp.Or(p, &kvdv1.Precondition{})
	p.UnwrittenVersion = o.Version
	return p, nil
}
