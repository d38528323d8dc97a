package kv

import (
	"bytes"
	"cmp"
	"container/heap"
	"context"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	listDefaultLimit = 1000
	listMaxLimit     = 10_000
	// listMaxBytes bounds the size of a page of a listing and, separately, of the keys that have
	// been read ahead from the shards.
	listMaxBytes = 2 << 20
	// listMaxExpired bounds the number of expired keys that one page of a listing skips.
	listMaxExpired = 10_000
)

// maxSuffix, appended to a prefix, sorts after every key with that prefix.
var maxSuffix = bytes.Repeat([]byte{0xff}, layout.MaxKeySize)

// List returns one page of the keys of several shards, merged in key order. Shards that this node
// cannot serve are reported in the response, and the page covers the others. Expired keys are
// omitted, so a page may be empty even though more follow.
func (s *Service) List(ctx context.Context, p auth.Principal, req *kvdv1.ListRequest) (*kvdv1.ListResponse, error) {
	release, err := s.admit(p, 2*listMaxBytes)
	if err != nil {
		return nil, err
	}
	defer release()
	ns, err := p.AuthorizeID(ctx, s.cfg.Namespaces, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if err := s.checkShards(req.GetShards()); err != nil {
		return nil, err
	}

	// Each read barrier waits for a quorum, so they run concurrently.
	cursors := make([]*cursor, len(req.GetShards()))
	errs := make([]error, len(cursors))
	var wg sync.WaitGroup
	for i, shard := range req.GetShards() {
		wg.Go(func() { cursors[i], errs[i] = s.openCursor(ctx, ns, req, shard) })
	}
	wg.Wait()
	resp := &kvdv1.ListResponse{Errors: map[uint32]*kvdv1.ItemError{}}
	for i, shard := range req.GetShards() {
		if errs[i] != nil {
			resp.Errors[shard] = rpcerr.Item(errs[i])
		}
	}
	cursors = slices.DeleteFunc(cursors, func(c *cursor) bool { return c == nil })

	// fillPage merges the keys of all remaining shards. From here on, one shard's failure cannot be
	// reported separately, so it fails the whole request.
	if err := s.fillPage(resp, req, cursors); err != nil {
		return nil, err
	}
	for _, c := range cursors {
		if err := validateRead(c.replica, c.term); err != nil {
			return nil, err
		}
	}
	return resp, nil
}

func (s *Service) checkShards(shards []uint32) error {
	if len(shards) == 0 {
		return rpcerr.Invalid("list request names no shards")
	}
	for i, shard := range shards {
		if shard == 0 || shard > s.spec.GetShards() {
			return rpcerr.NoReplica(shard)
		}
		if i > 0 && shard <= shards[i-1] {
			return rpcerr.Invalid("the shards of a list request must be distinct and in ascending order")
		}
	}
	return nil
}

func listLimit(req *kvdv1.ListRequest) int {
	return int(min(cmp.Or(req.GetLimit(), listDefaultLimit), listMaxLimit))
}

// fillPage merges the cursors' keys into the page. With a delimiter it seeks past each common
// prefix, so the cost does not depend on the number of keys under the prefix.
func (s *Service) fillPage(page *kvdv1.ListResponse, req *kvdv1.ListRequest, cursors []*cursor) error {
	pending := cursorHeap(slices.Clone(cursors))
	pending = slices.DeleteFunc(pending, func(c *cursor) bool { return len(c.items) == 0 })
	heap.Init(&pending)
	limit := listLimit(req)
	var size, expired int
	for len(pending) > 0 && len(page.Items) < limit && size < listMaxBytes && expired < listMaxExpired {
		it := pending[0].items[0]
		page.LastKey = it.Key
		switch prefix := commonPrefix(it.Key, req); {
		case s.expired(it.Value.Expiry):
			expired++
		case prefix == nil:
			item, err := pending[0].item()
			if err != nil {
				return err
			}
			page.Items = append(page.Items, item)
			size += len(item.Key)
		default:
			page.LastKey = slices.Concat(prefix, maxSuffix)
			if bytes.Compare(prefix, req.GetStartAfter()) > 0 {
				item, err := pending[0].prefixItem(prefix)
				if err != nil {
					return err
				}
				page.Items = append(page.Items, item)
				size += len(prefix)
			}
		}
		if err := pending.seekAfter(page.LastKey); err != nil {
			return err
		}
	}
	page.More = len(pending) > 0
	return nil
}

// commonPrefix returns the part of key up to and including the first delimiter after the request's
// prefix, or nil if there is none.
func commonPrefix(key []byte, req *kvdv1.ListRequest) []byte {
	start := len(req.GetPrefix())
	delimiter := req.GetDelimiter()
	i := bytes.Index(key[start:], delimiter)
	if len(delimiter) == 0 || i < 0 {
		return nil
	}
	return key[:start+i+len(delimiter)]
}

// cursor reads the keys of one shard in batches.
type cursor struct {
	replica   *replica.Replica
	term      uint64 // the Raft term in which the shard is read; 0 for a stale read
	namespace uint32
	options   engine.ListOptions // the options with which the last batch was read
	maxBatch  int

	items []engine.ListItem // the rest of the last batch; empty only at the end of the shard's keys
	more  bool              // keys follow the last batch
}

// openCursor waits until the shard may be read with the request's consistency, and reads its first
// batch.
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
	// Keys are spread evenly, so a little more than the shard's share of the page is usually
	// enough.
	share := listLimit(req) / len(req.GetShards())
	c := &cursor{
		replica:   r,
		term:      term,
		namespace: ns.GetId(),
		maxBatch:  share + share/4 + 1,
		options: engine.ListOptions{
			Prefix: req.GetPrefix(), Before: []byte(layout.ChunkPrefix),
			KeysOnly: true, KeepFlags: layout.FlagManifest, MaxBytes: listMaxBytes / len(req.GetShards()),
		},
	}
	batch := c.maxBatch
	if len(req.GetDelimiter()) > 0 {
		// With a delimiter, all keys in one "directory" are listed as a single item, so the listing
		// skips the rest of a directory after its first key. Start by reading one key, because the
		// rest of a larger batch might all be skipped.
		batch = 1
	}
	if err := c.read(req.GetStartAfter(), batch); err != nil {
		return nil, err
	}
	return c, nil
}

func (c *cursor) read(after []byte, batch int) (err error) {
	c.options.StartAfter = after
	c.options.Limit = batch
	c.items, c.more, err = c.replica.Store.List(c.namespace, c.options)
	if err != nil {
		return readError(c.replica, err)
	}
	return nil
}

// seekAfter discards the cursor's keys up to and including the given one. Batches grow while the
// keys are consumed one by one, and shrink again when a common prefix is skipped.
func (c *cursor) seekAfter(key []byte) error {
	batch := 1
	if bytes.Equal(c.items[0].Key, key) {
		batch = min(2*c.options.Limit, c.maxBatch)
	}
	for len(c.items) > 0 && bytes.Compare(c.items[0].Key, key) <= 0 {
		c.items = c.items[1:]
	}
	if len(c.items) > 0 || !c.more {
		return nil
	}
	return c.read(key, batch)
}

// cursorHeap orders the cursors that have keys left by their next key.
type cursorHeap []*cursor

// seekAfter moves all cursors past key, and removes those that reach their end.
func (h *cursorHeap) seekAfter(key []byte) error {
	for len(*h) > 0 && bytes.Compare((*h)[0].items[0].Key, key) <= 0 {
		c := (*h)[0]
		if err := c.seekAfter(key); err != nil {
			return err
		}
		if len(c.items) == 0 {
			heap.Pop(h)
		} else {
			heap.Fix(h, 0)
		}
	}
	return nil
}

func (h cursorHeap) Len() int { return len(h) }
func (h cursorHeap) Less(i, j int) bool {
	return bytes.Compare(h[i].items[0].Key, h[j].items[0].Key) < 0
}
func (h cursorHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *cursorHeap) Push(x any)   { *h = append(*h, x.(*cursor)) }

func (h *cursorHeap) Pop() any {
	last := len(*h) - 1
	c := (*h)[last]
	*h = (*h)[:last]
	return c
}
