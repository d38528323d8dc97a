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
// one. Segments grow, because many clients want only the start, and because each costs a scan of
// the whole prefix if the origin does not list in order.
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
	return st.origin, nil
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
	WithHeartbeats(shared, nil, func() { err = st.browse(ctx, req, want, shared.Send) })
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
	for {
		m, err := view.get(ctx, next.query(), func(ctx context.Context) (metadata, error) {
			listing, err := next.list(ctx, st.origin)
			return metadata{listing: listing}, err
		})
		if err != nil {
			return err
		}
		items := m.listing.GetItems()
		left -= len(items)
		done := left == 0 || len(items) < next.size
		if err := sendSegment(send, m.listing, want.ageOf(m), done); err != nil || done {
			return err
		}
		next.after = string(items[len(items)-1].GetKey())
		next.size = min(segmentGrowth*next.size, maxSegmentItems, left)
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

func (s segment) list(ctx context.Context, store *meteredOrigin) (*kvdv1.BrowseResponse, error) {
	// A listing may wait a long time for the origin. Charge its buffers to that origin's own
	// memory limit instead of the node-wide one, so that a slow origin cannot use up the memory
	// that unrelated requests need.
	release, err := store.reserve(ctx, s.prefix, s.size*itemBytes)
	if err != nil {
		return nil, err
	}
	defer release()
	list := store.list
	if s.delimiter == "/" {
		list = store.listDir
	}
	resp := &kvdv1.BrowseResponse{}
	last := s.after
	for o, err := range list(ctx, s.prefix, s.after) {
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
