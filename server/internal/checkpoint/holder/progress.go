package holder

import (
	"context"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

// progressBytes is the amount that counts as progress. It is a full batch, so that a trickle of small
// values does not hide a slow holder.
const progressBytes = layout.RunChunks * layout.ChunkSize

// Progress implements kvdv1.HolderServer. All writers of a host share the link to its partner, so only
// their first holder can tell whether one of them waits for a slow node or behind the others.
func (s *Service) Progress(
	ctx context.Context, req *kvdv1.HolderProgressRequest,
) (*kvdv1.HolderProgressResponse, error) {
	c, _, err := s.findOpen(ctx, req.GetNamespaceId(), req.GetCopyId())
	if err != nil {
		return nil, err
	}
	stalled := s.chains.stalled(c.lastHolder())
	resp := &kvdv1.HolderProgressResponse{StalledMs: stalled.Milliseconds()}
	if arrival, ok := c.arrivals.Load(req.GetFirstChunk()); ok {
		resp.HeldMs = time.Since(arrival.(time.Time)).Milliseconds()
	}
	return resp, nil
}

// chainProgress records the progress of the chains of holders that begin at this node. The zero value
// is ready for concurrent use.
type chainProgress struct {
	mu     sync.Mutex
	byLast map[uint64]progress // by the ID of the chain's last holder
}

type progress struct {
	at    time.Time
	bytes int64 // completed since then
}

// add records that a batch of size bytes has reached the last holder of a chain.
func (c *chainProgress) add(last uint64, size uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.byLast == nil {
		c.byLast = map[uint64]progress{}
	}
	p := c.byLast[last]
	p.bytes += int64(size)
	if p.bytes >= progressBytes {
		p = progress{at: time.Now()}
	}
	c.byLast[last] = p
}

// stalled returns the time since a chain's latest progress, or the longest duration if it has made none.
func (c *chainProgress) stalled(last uint64) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return time.Since(c.byLast[last].at)
}
