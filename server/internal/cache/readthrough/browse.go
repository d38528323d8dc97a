package readthrough

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"math"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/index"
)

// Clients share a listing in segments, each of which continues after the last key of the previous
// one. Segments grow, because many clients want only the start.
//
// An origin that does not list in order would have to scan the whole prefix for each segment. Clients
// therefore share the sorted result of one scan instead.
const (
	minSegmentItems = 1000
	maxSegmentItems = 32_000
	segmentGrowth   = 4
	// itemBytes is the approximate memory that an item takes.
	itemBytes = 256
	// responseItems is the number of items in one response of Browse.
	responseItems = 1000
)

// Scanner lists an origin in any order, as origin.Origin does.
type Scanner interface {
	Scan(ctx context.Context, prefix string, shallow bool) iter.Seq2[origin.Object, error]
}

// An Origin is the part of origin.Origin that listing jobs use.
type Origin interface {
	Scanner
	HasSnapshots(context.Context) bool
}

// Origin returns the origin of a cache namespace, or a status error. It performs no authorization.
func (s *Service) Origin(ns *kvdv1.NamespaceInfo) (Origin, error) {
	st, err := s.store(ns)
	if err != nil {
		return nil, err
	}
	return revalidatingOrigin{st}, nil
}

// Browse implements kvdv1.CacheServer.
func (s *Service) Browse(req *kvdv1.BrowseRequest, stream kvdv1.Cache_BrowseServer) error {
	ctx := stream.Context()
	want := freshness{s.metadata.now(), time.Duration(req.GetMaxAgeNs())}
	st, err := s.open(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return err
	}
	shared := &sharedStream{Cache_BrowseServer: stream}
	// The call may be waiting for a scan that another call has started, so all of the origin's pages count.
	raw := st.origin.raw.For(ctx)
	scannedBefore := raw.ScannedPages()
	heartbeat := func() *kvdv1.BrowseResponse {
		return &kvdv1.BrowseResponse{ScannedPages: raw.ScannedPages() - scannedBefore}
	}
	send := func(resp *kvdv1.BrowseResponse) error {
		resp.Unsorted = raw.IsUnsorted()
		return shared.Send(resp)
	}
	WithHeartbeats(shared, heartbeat, func() { err = st.browse(ctx, req, want, send) })
	return ToStatus(err)
}

// sharedStream lets results and heartbeats be sent concurrently.
type sharedStream struct {
	kvdv1.Cache_BrowseServer
	mu sync.Mutex
}

func (s *sharedStream) Send(resp *kvdv1.BrowseResponse) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.Cache_BrowseServer.Send(resp)
}

// browse lists an origin and sends the results in batches. They are in byte order, on which clients
// rely to resume a listing and to merge it with the keys that clients have written through the
// cluster.
func (st *store) browse(
	ctx context.Context, req *kvdv1.BrowseRequest, want freshness, send func(*kvdv1.BrowseResponse) error,
) error {
	view, err := st.view(ctx, want)
	if err != nil {
		return err
	}
	left := cmp.Or(int(req.GetLimit()), math.MaxInt)
	next := segment{
		prefix:    string(req.GetPrefix()),
		delimiter: string(req.GetDelimiter()),
		after:     string(req.GetStartAfter()),
		size:      min(minSegmentItems, left),
	}
	var m metadata
	for {
		if m, err = next.get(ctx, view, st, m); err != nil {
			return err
		}
		items := m.listing.GetItems()
		left -= len(items)
		done := left == 0 || len(items) < next.size
		if err := sendSegment(send, m.listing, want.ageOf(m), done); err != nil || done {
			return err
		}
		next.after = string(items[len(items)-1].GetKey())
		if m.sorted == nil { // a larger part of a shared scan would only take more memory
			next.size *= segmentGrowth
		}
		next.size = min(next.size, maxSegmentItems, left)
	}
}

// sendSegment divides a segment into responses. done means that it ends the listing.
func sendSegment(
	send func(*kvdv1.BrowseResponse) error, all *kvdv1.BrowseResponse, age time.Duration, done bool,
) error {
	resp := &kvdv1.BrowseResponse{Skipped: all.GetSkipped(), SkippedExample: all.GetSkippedExample()}
	items := all.GetItems()
	for {
		resp.Items = items[:min(len(items), responseItems)]
		items = items[len(resp.Items):]
		resp.AgeNs = int64(age)
		resp.Done = done && len(items) == 0
		if err := send(resp); err != nil || len(items) == 0 {
			return err
		}
		resp = &kvdv1.BrowseResponse{}
	}
}

// A segment selects the first items of a listing that follow a key.
type segment struct {
	prefix, delimiter, after string
	size                     int
}

func (s segment) query() string {
	return fmt.Sprintf("list %q %q %q %d", s.prefix, s.delimiter, s.after, s.size)
}

// get returns the metadata that has the segment as its listing. previous is the result for the
// preceding segment of the same call, or zero.
func (s segment) get(ctx context.Context, view originView, st *store, previous metadata) (metadata, error) {
	store := st.origin
	if !store.raw.For(ctx).IsUnsorted() {
		return view.get(ctx, s.query(), func(ctx context.Context) (metadata, error) {
			listing, err := s.list(ctx, st)
			return metadata{listing: listing}, err
		})
	}
	m := previous // the cache may have dropped the scan in the meantime
	var err error
	if m.sorted == nil {
		if m, err = s.sort(ctx, view, store); err != nil {
			return metadata{}, err
		}
	}
	m.listing, err = s.collect(store.raw.For(ctx).ListSorted(ctx, m.sorted, s.after))
	return m, store.recordFailure(ctx, err)
}

// sort returns the metadata that has the whole listing, of which the segment is a part.
func (s segment) sort(ctx context.Context, view originView, store *meteredOrigin) (metadata, error) {
	shallow := s.delimiter == "/"
	return view.get(ctx, fmt.Sprintf("sort %q %t", s.prefix, shallow), func(ctx context.Context) (metadata, error) {
		release, err := store.reserve(ctx, s.prefix, s.size*itemBytes)
		if err != nil {
			return metadata{}, err
		}
		defer release()
		defer store.counts.pending.begin(store.counts.name)()
		sorted, err := store.raw.For(ctx).Sort(ctx, s.prefix, shallow)
		return metadata{sorted: sorted}, store.recordFailure(ctx, err)
	})
}

func (s segment) list(ctx context.Context, st *store) (*kvdv1.BrowseResponse, error) {
	// A listing may wait a long time for the origin. Charge its buffers to that origin's own
	// memory limit instead of the node-wide one, so that a slow origin cannot use up the memory
	// that unrelated requests need.
	release, err := st.origin.reserve(ctx, s.prefix, s.size*itemBytes)
	if err != nil {
		return nil, err
	}
	defer release()
	list := st.origin.list
	if s.delimiter == "/" {
		list = st.origin.listDir
	}
	return s.collect(st.revalidateListing(ctx, list(ctx, s.prefix, s.after)))
}

// collect returns the segment's items, given the objects that follow its key.
func (s segment) collect(objects iter.Seq2[origin.Object, error]) (*kvdv1.BrowseResponse, error) {
	resp := &kvdv1.BrowseResponse{}
	last := s.after
	for o, err := range objects {
		if err != nil {
			return nil, err
		}
		switch common, isPrefix := index.CommonPrefix(o.Key, s.prefix, s.delimiter); {
		case o.Err != nil:
			resp.Skipped++
			resp.SkippedExample = cmp.Or(resp.SkippedExample, o.ExplainSkipped())
		case !isPrefix:
			resp.Items = append(resp.Items, &kvdv1.ListResponse_Item{
				Key:            []byte(o.Key),
				Size:           uint64(o.Size),
				ModifiedUnixMs: ModTime(o),
				OriginVersion:  []byte(o.Version),
			})
		case common > last:
			resp.Items = append(resp.Items, &kvdv1.ListResponse_Item{Key: []byte(common), IsPrefix: true})
			last = common
		}
		if len(resp.Items) == s.size {
			break
		}
	}
	return resp, nil
}
