package object

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/write"
)

// maxDeletePages limits the pages that a prefix delete has in flight, each in another shard.
const maxDeletePages = 32

// writesBatches reports whether several writes can share a log entry. They cannot in a namespace with
// an origin, where the order of writes protects completion markers.
func (ns *Namespace) writesBatches() bool { return ns.Info().Origin == "" }

// guard returns the write.Guard of writes that began when lock.State.Losses had the given value, which
// may be nil.
func (ns *Namespace) guard(ctx context.Context, lockLosses *uint64) write.Guard {
	return func(send func(uint64) (*kvdv1.WriteResponse, error)) (*kvdv1.WriteResponse, error) {
		return ns.layers.Locks.Guard(ctx, lockLosses, send)
	}
}

// putTemplate returns nil if puts with the given options must be sent one by one. That includes puts
// with invalid options, each of which then reports the error.
func (ns *Namespace) putTemplate(ctx context.Context, opts *WriteOptions, lockLosses *uint64) *write.Template {
	if !ns.writesBatches() || opts.check() != nil || opts.Reservation != nil {
		return nil
	}
	return &write.Template{
		Put:            func() *kvdv1.PutRequest { return ns.putRequest(nil, nil, opts) },
		AttributeBytes: len(opts.Attributes.Encode()),
		Guard:          ns.guard(ctx, lockLosses),
		Outcome:        func(resp *kvdv1.WriteResponse) (uint64, error) { return ns.outcome("put", resp, opts) },
	}
}

// deleteTemplate is like putTemplate for deletes.
func (ns *Namespace) deleteTemplate(ctx context.Context, opts *WriteOptions) *write.Template {
	if !ns.writesBatches() || opts.checkDelete() != nil {
		return nil
	}
	return &write.Template{
		Delete: func() *kvdv1.DeleteRequest {
			return &kvdv1.DeleteRequest{NamespaceId: ns.Info().ID, Precondition: opts.precondition()}
		},
		Guard:   ns.guard(ctx, nil),
		Outcome: func(resp *kvdv1.WriteResponse) (uint64, error) { return ns.outcome("delete", resp, opts) },
	}
}

// DeletePrefix has the leaders of all shards delete the keys with a prefix, in a namespace without an
// origin. It calls deleted, never concurrently, with the number of keys in each page and the size of
// their values.
//
// After an error, it requests no more pages, but waits for those in flight. The numbers are therefore
// exact unless the error is kvd.ErrOutcomeUnknown.
func (ns *Namespace) DeletePrefix(ctx context.Context, prefix []byte, deleted func(keys, bytes int64)) error {
	if err := ns.destination.requireCluster(); err != nil {
		return err
	}
	var (
		mu      sync.Mutex
		failure error
		shards  errgroup.Group
	)
	// record takes note of a page's result, and reports whether further pages may be requested.
	record := func(page *kvdv1.DeletePageResult, err error) bool {
		mu.Lock()
		defer mu.Unlock()
		if page.GetKeys() > 0 {
			deleted(page.GetKeys(), page.GetBytes())
		}
		if failure == nil || errors.Is(err, kvd.ErrOutcomeUnknown) {
			failure = err
		}
		return failure == nil
	}
	shards.SetLimit(maxDeletePages)
	for shard := uint32(1); shard <= ns.Info().Shards; shard++ {
		shards.Go(func() error {
			var after []byte
			for more := record(nil, nil); more; {
				page, err := ns.deletePage(ctx, shard, prefix, after)
				after = page.GetResumeAfter()
				more = record(page, err) && len(after) > 0
			}
			return nil
		})
	}
	_ = shards.Wait() // errors are recorded in failure
	return failure
}

func (ns *Namespace) deletePage(
	ctx context.Context, shard uint32, prefix, after []byte,
) (*kvdv1.DeletePageResult, error) {
	req := &kvdv1.DeletePageRequest{NamespaceId: ns.Info().ID, Shard: shard, Prefix: prefix, StartAfter: after}
	resp, err := ns.layers.Locks.Guard(ctx, nil, func(lockedAt uint64) (*kvdv1.WriteResponse, error) {
		req.LockedAt = lockedAt
		return ns.layers.Writes.DeletePage(ctx, req)
	})
	if err != nil {
		return nil, err
	}
	if _, err := ns.outcome("delete", resp, &WriteOptions{}); err != nil {
		return nil, err
	}
	if resp.GetPage() == nil {
		return nil, fmt.Errorf("delete: %w: the leader of shard %d did not describe the page", kvd.ErrIncompatible, shard)
	}
	return resp.GetPage(), nil
}
