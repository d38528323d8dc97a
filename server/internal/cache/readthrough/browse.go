package readthrough

import (
	"cmp"
	"context"
	"iter"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// browseBytes is the approximate size of one response of Browse.
const browseBytes = 128 << 10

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

// Browse implements kvdv1.CacheServer. It lists the origin directly, without using or creating a
// stored listing.
func (s *Service) Browse(req *kvdv1.ListRequest, stream kvdv1.Cache_BrowseServer) error {
	ctx := stream.Context()
	st, err := s.open(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return err
	}
	shared := &sharedStream{Cache_BrowseServer: stream}
	WithHeartbeats(shared, nil, func() {
		// A listing may wait a long time for the origin. Charge its buffers to that origin's own
		// memory limit instead of the node-wide one, so that a slow origin cannot use up the memory
		// that unrelated requests need.
		var release func()
		if release, err = st.origin.reserve(ctx, string(req.GetPrefix()), 2*browseBytes); err == nil {
			defer release()
			err = browse(ctx, st.origin, req, shared.Send)
		}
	})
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
func browse(
	ctx context.Context, store *meteredOrigin, req *kvdv1.ListRequest, send func(*kvdv1.BrowseResponse) error,
) error {
	prefix := string(req.GetPrefix())
	delimiter := string(req.GetDelimiter())
	last := string(req.GetStartAfter())
	list := store.list
	if delimiter == "/" {
		list = store.listDir
	}
	resp := &kvdv1.BrowseResponse{}
	var items uint32
	size := 0
	for o, err := range list(ctx, prefix, last) {
		if err != nil {
			return err
		}
		if o.Err != nil {
			resp.Skipped++
			resp.SkippedExample = cmp.Or(resp.SkippedExample, o.ExplainSkipped())
			continue
		}
		item := &kvdv1.ListResponse_Item{
			Key:            []byte(o.Key),
			Size:           uint64(o.Size),
			ModifiedUnixMs: ModTime(o),
			OriginVersion:  []byte(o.Version),
		}
		if common, ok := index.CommonPrefix(o.Key, prefix, delimiter); ok {
			if common == last || common <= string(req.GetStartAfter()) {
				continue
			}
			last = common
			item = &kvdv1.ListResponse_Item{Key: []byte(common), IsPrefix: true}
		}
		resp.Items = append(resp.Items, item)
		size += len(item.Key) + len(item.OriginVersion)
		items++
		if items == req.GetLimit() {
			break
		}
		if size >= browseBytes || len(resp.Items) == layout.MaxCacheBatch {
			if err := send(resp); err != nil {
				return err
			}
			resp = &kvdv1.BrowseResponse{}
			size = 0
		}
	}
	resp.Done = true
	return send(resp)
}
