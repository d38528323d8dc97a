package engine

import (
	"cmp"
	"io"

	"github.com/cockroachdb/pebble/v2"
)

// getsBeforeIterator is how many values a batch looks up one by one before it opens an iterator.
//
// Each pebble.DB.Get opens a table in every level, whereas an iterator keeps its tables and blocks
// from one key to the next. But the write buffer must be drained for an iterator, which costs a
// batch of few keys more than it saves.
const getsBeforeIterator = 4

// A keyReader reads the committed value of a raw key. Its method is like pebble.DB.Get.
type keyReader interface {
	get(raw []byte) ([]byte, io.Closer, error)
}

// A batchReader is the keyReader of an open Batch, which holds the group's write lock. The group's
// state therefore cannot change while the reader's iterator is open.
type batchReader struct {
	g    *Group
	keys uint64 // how many the group has
	gets int
	iter opaque // *pebble.Iterator, or nil
}

func (r *batchReader) get(raw []byte) ([]byte, io.Closer, error) {
	r.gets++
	if r.gets <= getsBeforeIterator {
		return r.g.get(raw)
	}
	if r.iter == nil {
		if err := r.openIterator(); err != nil {
			return nil, nil, err
		}
	}
	r.g.e.keysRead.Add(1)
	it := asIter(r.iter)
	// The prefix of a key is the whole key, so the seek finds no other key, and uses the Bloom filters.
	if !it.SeekPrefixGE(raw) {
		return nil, nil, cmp.Or(it.Error(), pebble.ErrNotFound)
	}
	value, err := it.ValueAndErr()
	return value, io.NopCloser(nil), err
}

func (r *batchReader) openIterator() error {
	if err := r.g.drain(); err != nil {
		return err
	}
	it, err := asDB(r.g.e.state).NewIter(&pebble.IterOptions{
		LowerBound:   appendGroup(nil, r.g.id, stateKV),
		UpperBound:   appendGroup(nil, r.g.id, stateKV+1),
		UseL6Filters: r.filtersFitInCache(),
	})
	if err == nil {
		r.iter = it
	}
	return err
}

// filtersFitInCache estimates whether the Bloom filters of all tables fit in half of the block cache.
// By default, Pebble ignores the filters of the last level, because reading a filter that is not
// cached costs more than reading a block of keys.
func (r *batchReader) filtersFitInCache() bool {
	// A key and its two auxiliary records, at most, take ten bits each.
	const filterBytesPerKey = 4
	e := r.g.e
	e.mu.Lock()
	groups := uint64(len(e.mu.groups))
	e.mu.Unlock()
	// Keys are spread evenly over the groups.
	return r.keys*groups*filterBytesPerKey <= uint64(e.cfg.CacheBytes)/2
}

func (r *batchReader) close() {
	if r.iter != nil {
		_ = asIter(r.iter).Close() // get has already returned any error
		r.iter = nil
	}
}
