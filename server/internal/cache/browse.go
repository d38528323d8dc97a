package cache

import (
	"cmp"
	"context"
	"strings"
	"unicode"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// maxSkipped limits how many keys Browse reads and discards under a subdirectory that it has
	// already reported. At the limit, Browse restarts the listing after that subdirectory, which
	// costs another request to the origin.
	maxSkipped = 256
	// browseBytes estimates the memory needed for one page of Browse results.
	browseBytes = 1 << 20
)

// Browse implements kvdv1.CacheServer.
func (s *Service) Browse(req *kvdv1.ListRequest, stream kvdv1.Cache_BrowseServer) error {
	ctx := stream.Context()
	st, err := s.open(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return err
	}
	release, err := s.admit(ctx, 1, browseBytes)
	if err != nil {
		return err
	}
	defer release()
	page := &kvdv1.ListResponse{LastKey: req.GetStartAfter()}
	withHeartbeats(stream, nil, func() {
		for restart := true; restart; {
			restart, err = st.browse(ctx, req, page)
		}
	})
	if err != nil {
		return toStatus(err)
	}
	return stream.Send(&kvdv1.BrowseResponse{Done: true, Page: page})
}

// browse appends the items after page.LastKey until the page is full or the listing ends. It also
// returns early when it has skipped maxSkipped keys, so that the caller can start a new listing.
func (st *store) browse(ctx context.Context, req *kvdv1.ListRequest, page *kvdv1.ListResponse) (restart bool, err error) {
	prefix := string(req.GetPrefix())
	delimiter := string(req.GetDelimiter())
	skipped := 0
	limit := min(cmp.Or(int(req.GetLimit()), layout.MaxCacheBatch), layout.MaxCacheBatch)
	for o, err := range st.listOrigin(ctx, prefix, string(page.LastKey)) {
		if err != nil {
			return false, st.noteFailure(ctx, err)
		}
		if origin.CheckKey(o.Key) != nil {
			continue // skip invalid keys, which are unsafe for clients to use as file paths
		}
		if o.Key <= string(page.LastKey) {
			skipped++
			if skipped == maxSkipped {
				return true, nil
			}
			continue
		}
		item := &kvdv1.ListResponse_Item{
			Key: []byte(o.Key), Size: uint64(o.Size), ModifiedUnixMs: modTime(o), Etag: layout.OriginETag(o.Version, o.Size),
		}
		last := o.Key
		if i := strings.Index(o.Key[len(prefix):], delimiter); delimiter != "" && i >= 0 {
			common := o.Key[:len(prefix)+i+len(delimiter)]
			item = &kvdv1.ListResponse_Item{Key: []byte(common), IsPrefix: true}
			last = max(last, common+string(unicode.MaxRune))
		}
		page.Items = append(page.Items, item)
		page.LastKey = []byte(last)
		skipped = 0
		page.More = len(page.Items) == limit
		if page.More {
			break
		}
	}
	return false, nil
}
