package chunk

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// maxOwners is the number of nodes that are asked before the origin gets the blame. One node may have
// a stale mount or no route to the origin, or may have just joined while the next still has the chunk.
const maxOwners = 3

// An ownerCall makes one attempt at some parts, and sets their errors. It calls waiting if the node
// turns out to be waiting for the origin. It may modify the slice.
type ownerCall func(ctx context.Context, n *session.Node, parts []*part, waiting func())

// Scope returns the names under which nodes cache the namespace's objects.
func (r *Reader) Scope() layout.CacheScope {
	return layout.CacheScope{Seed: r.cluster.Namespace().Seed, Namespace: r.cluster.Namespace().ID}
}

// place sets the fields that say where a part of a cached chunk is.
func (r *Reader) place(p *part) {
	if p.manifest != nil && p.manifest.OriginKey != "" {
		p.valueKey = []byte(p.manifest.OriginKey)
	}
	p.cacheKey = layout.MakeCacheKey(p.ID, p.Index)
	p.key = p.cacheKey[:]
	p.hash = layout.HashKey(r.cluster.Namespace().Seed, p.key)
	p.placement = r.Scope().Placement(p.valueKey, p.Index)
	p.shard = layout.LocalShard
}

// callOwners sends each part to its owner, in batches of about maxBytes. If that node fails, is slow
// or gets an error from the origin, the next owner is asked. An outage of the origin is waited out.
func (r *Reader) callOwners(ctx context.Context, parts []part, maxBytes int, call ownerCall) {
	pending := make([]*part, len(parts))
	for i := range parts {
		pending[i] = &parts[i]
		r.place(pending[i])
	}
	retry := session.CacheRetry{Cluster: r.cluster}
	for {
		nodes := r.cluster.Owners(ctx)
		batches := makeBatches(pending, maxBytes, func(run []*part) *session.Node { return nextOwner(nodes, run[0]) })
		inParallel(r, batches, func(b *batch[*session.Node], waiting func()) { callOwner(ctx, b, call, waiting) })

		var backOff error
		pending = slices.DeleteFunc(pending, func(p *part) bool {
			next := r.nextStep(p, min(len(nodes), maxOwners))
			if next == retryLater && errors.Is(p.err, conn.ErrOriginUnavailable) && session.FailsFast(ctx) {
				next = finish
			}
			if next == retryLater {
				backOff = p.err
			}
			return next == finish
		})
		if len(pending) == 0 {
			return
		}
		if backOff == nil {
			continue
		}
		if err := retry.Wait(ctx, "get", len(pending), backOff); err != nil {
			for _, p := range pending {
				p.giveUp(err)
			}
			return
		}
	}
}

// nextOwner returns the best node for a part that the origin has not failed yet, or nil.
func nextOwner(nodes []*session.Node, p *part) *session.Node {
	if len(p.asked) > 0 {
		rest := slices.DeleteFunc(slices.Clone(nodes), func(n *session.Node) bool { return slices.Contains(p.asked, n) })
		if len(rest) > 0 {
			nodes = rest
		}
	}
	return session.OwnerOf(nodes, p.placement, nil)
}

func callOwner(ctx context.Context, b *batch[*session.Node], call ownerCall, waiting func()) {
	if b.node == nil {
		failAll(b.parts, fmt.Errorf("%w: no node is reachable", conn.ErrUnavailable))
		return
	}
	for _, p := range b.parts {
		p.node = b.node
	}
	ctx, stop := b.node.Watch(ctx)
	call(ctx, b.node, slices.Clone(b.parts), waiting)
	if err := stop(); err != nil {
		for _, p := range b.parts {
			if errors.Is(p.err, context.Canceled) {
				p.err = fmt.Errorf("read from node %d: %w", b.node.ID, err)
			}
		}
	}
}

func failAll(parts []*part, err error) {
	for _, p := range parts {
		p.err = err
	}
}

type step int

const (
	finish step = iota
	askNext
	retryLater
)

// nextStep decides what follows an attempt at a part, of which the given number of nodes may be asked.
func (r *Reader) nextStep(p *part, owners int) step {
	switch {
	case p.err == nil:
		return finish
	case errors.Is(p.err, conn.ErrChanged), errors.Is(p.err, conn.ErrOrigin):
	case r.cluster.NodeFailed(p.err):
		return retryLater
	default:
		return finish
	}
	if len(p.asked) == 0 || outranks(p.err, p.originErr) {
		p.originErr = p.err
	}
	p.asked = append(p.asked, p.node)
	p.err = p.originErr
	switch {
	case len(p.asked) < owners:
		return askNext
	case errors.Is(p.err, conn.ErrOriginUnavailable):
		p.asked = nil
		return retryLater
	}
	return finish
}

// outranks reports whether one owner's error from the origin is more telling than another's. A node
// that found the object changed has reached the origin. One that reports an outage may succeed later,
// even if others are denied access or lack a mount.
func outranks(err, other error) bool {
	if errors.Is(other, conn.ErrChanged) {
		return false
	}
	return errors.Is(err, conn.ErrChanged) || errors.Is(err, conn.ErrOriginUnavailable)
}

// giveUp ends a part's retries for the given reason.
func (p *part) giveUp(reason error) {
	switch {
	case p.originErr == nil || errors.Is(reason, conn.ErrClosed):
		p.err = reason
	case errors.Is(reason, context.Canceled):
		p.err = fmt.Errorf("%w: %v", reason, p.originErr)
	default:
		p.err = fmt.Errorf("%w (%w)", p.originErr, context.DeadlineExceeded)
	}
}
