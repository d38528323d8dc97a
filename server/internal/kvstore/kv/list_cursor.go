package kv

import (
	"bytes"
	"container/heap"
	"context"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// A cursor reads the keys of one shard for one page of a listing.
type cursor struct {
	*engine.Iterator
	replica   *replica.Replica
	term      uint64 // the Raft term in which the shard is read; 0 for a stale read
	namespace uint32
}

// openCursor waits until the shard may be read with the request's consistency, and returns a cursor
// at the shard's first key in the page. The caller must close it.
func (s *Service) openCursor(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.ListRequest, shard uint32,
) (*cursor, error) {
	r, err := s.replica(shard)
	if err != nil {
		return nil, err
	}
	term, err := readBarrier(ctx, r, req.GetConsistency())
	if err != nil {
		return nil, err
	}
	it, err := r.Store.NewIterator(ns.GetId(), req.GetPrefix(), []byte(layout.ChunkPrefix))
	if err != nil {
		return nil, readError(r, err)
	}
	if err := it.SeekAfter(req.GetStartAfter()); err != nil {
		_ = it.Close()
		return nil, readError(r, err)
	}
	return &cursor{Iterator: it, replica: r, term: term, namespace: ns.GetId()}, nil
}

// onlyTombstones reports whether all keys with a prefix are deleted.
func (c *cursor) onlyTombstones(prefix []byte) (bool, error) {
	options := engine.ListOptions{
		Prefix:    prefix,
		KeysOnly:  true,
		KeepFlags: layout.FlagManifest,
		Limit:     listDefaultLimit,
		MaxBytes:  listMaxBytes,
	}
	for {
		items, more, err := c.replica.Store.List(c.namespace, options)
		if err != nil {
			return false, err
		}
		for _, it := range items {
			if !fsm.IsTombstone(it.Value) {
				return false, nil
			}
			options.StartAfter = it.Key
		}
		if !more {
			return true, nil
		}
	}
}

// cursorHeap orders the cursors that have keys left by their next key.
type cursorHeap []*cursor

func newCursorHeap(cursors []*cursor) cursorHeap {
	h := cursorHeap(slices.DeleteFunc(slices.Clone(cursors), func(c *cursor) bool { return !c.Valid() }))
	heap.Init(&h)
	return h
}

// seekAfter moves all cursors past key, and removes those that reach their end.
func (h *cursorHeap) seekAfter(key []byte) error {
	for len(*h) > 0 && bytes.Compare((*h)[0].Key(), key) <= 0 {
		c := (*h)[0]
		if err := c.SeekAfter(key); err != nil {
			return readError(c.replica, err)
		}
		if c.Valid() {
			heap.Fix(h, 0)
		} else {
			heap.Pop(h)
		}
	}
	return nil
}

func (h cursorHeap) Len() int           { return len(h) }
func (h cursorHeap) Less(i, j int) bool { return bytes.Compare(h[i].Key(), h[j].Key()) < 0 }
func (h cursorHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *cursorHeap) Push(x any)        { *h = append(*h, x.(*cursor)) }

func (h *cursorHeap) Pop() any {
	last := len(*h) - 1
	c := (*h)[last]
	*h = (*h)[:last]
	return c
}
