package kv

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	listDefaultLimit = 1000
	listMaxLimit     = 10_000
	// listMaxBytes bounds the size of the keys and values in a page of a listing.
	listMaxBytes = 2 << 20
	// listMaxExpired is the number of expired keys after which a page of a listing ends.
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
	defer func() {
		for _, c := range cursors {
			_ = c.Close() // it can only repeat the error of a seek
		}
	}()

	// fillPage merges the keys of all remaining shards. From here on, one shard's failure cannot be
	// reported separately, so it fails the whole request.
	if err := s.fillPage(resp, ns, req, cursors); err != nil {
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
func (s *Service) fillPage(
	page *kvdv1.ListResponse, ns *kvdv1.NamespaceInfo, req *kvdv1.ListRequest, cursors []*cursor,
) error {
	pending := newCursorHeap(cursors)
	limit := listLimit(req)
	maker := itemMaker{maxValueSize: maxListedValueSize(ns, req)}
	var size, valueBytes, expired int
	for len(pending) > 0 {
		c := pending[0]
		name := c.Key()
		prefix := commonPrefix(name, req)
		if prefix != nil {
			name = prefix
		}
		if end := req.GetEndBefore(); len(end) > 0 && bytes.Compare(name, end) >= 0 {
			break
		}
		// The next page omits a common prefix that does not sort after this page's last key. A page
		// that has skipped the expired key "a/1" therefore cannot end before it has looked at "a/2".
		isFull := len(page.Items) == limit || size+valueBytes >= listMaxBytes || expired >= listMaxExpired
		if isFull && bytes.Compare(name, page.LastKey) > 0 {
			page.More = true
			break
		}
		page.LastKey = append(page.LastKey[:0], c.Key()...)
		var item *kvdv1.ListResponse_Item
		var err error
		switch v, _ := c.Stat(); {
		case s.expired(v.Expiry):
			expired++
		case prefix == nil:
			item, err = maker.keyItem(c)
		default:
			page.LastKey = append(page.LastKey[:len(prefix)], maxSuffix...)
			if bytes.Compare(prefix, req.GetStartAfter()) > 0 {
				item, err = maker.prefixItem(c, prefix)
			}
		}
		if err != nil {
			return readError(c.replica, err)
		}
		if item != nil {
			page.Items = append(page.Items, item)
			size += len(item.Key)
			valueBytes += len(item.Value)
		}
		if err := pending.seekAfter(page.LastKey); err != nil {
			return err
		}
	}
	s.cfg.Traffic.AddRead(ns, kvdv1.Tier_TIER_DISK, traffic.GRPC, uint64(valueBytes))
	return nil
}

// maxListedValueSize returns the size of the largest value that a page includes, or zero for none.
func maxListedValueSize(ns *kvdv1.NamespaceInfo, req *kvdv1.ListRequest) int {
	// The evictor must learn which values are used, but a client may stop anywhere in a page.
	if ns.GetEvict() {
		return 0
	}
	return int(req.GetMaxValueSize())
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
