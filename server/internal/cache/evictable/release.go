package evictable

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// A leader keeps obsolete values for an interval, so that the gets in progress need not start over, unless
	// they exceed this part of their namespace's limit.
	obsoleteShare = 128
	// maxBacklog limits the chunks that wait for an owner that does not answer. It releases any others when it
	// next reconciles.
	maxBacklog = 1 << 16
)

// An obsoleteQueue holds the obsolete values of one namespace, oldest first.
type obsoleteQueue struct {
	values []obsoleteValue
	bytes  int64
	// overdue has the values that are due, but that a get may be reading (reread.go). They do not count in bytes.
	overdue []fsm.ObsoleteValue
}

type obsoleteValue struct {
	fsm.ObsoleteValue
	since time.Time
}

func (q *obsoleteQueue) push(v fsm.ObsoleteValue) {
	q.values = append(q.values, obsoleteValue{v, time.Now()})
	q.bytes += v.Manifest.Size
}

// popDue removes the values that have waited for an interval or exceed maxBytes, and returns their chunks. It
// leaves those in rereads for a later call.
func (q *obsoleteQueue) popDue(maxBytes int64, rereads *rereadSet) (chunks []layout.EvictableChunk) {
	if q.bytes > maxBytes {
		maxBytes /= 2 // so that many small values share a request
	}
	due := q.overdue
	q.overdue = nil
	for len(q.values) > 0 && (q.bytes > maxBytes || time.Since(q.values[0].since) >= interval) {
		v := q.values[0]
		q.values = q.values[1:]
		q.bytes -= v.Manifest.Size
		due = append(due, v.ObsoleteValue)
	}
	for _, v := range due {
		if rereads.contains(v.Manifest.ID) {
			q.overdue = append(q.overdue, v)
			continue
		}
		for i := range v.Manifest.Chunks() {
			chunks = append(chunks, v.Manifest.EvictableChunk(v.Key, i))
		}
	}
	return chunks
}

// A recipient is the owner of some of a namespace's chunks.
type recipient struct {
	namespace uint32
	owner     uint64
}

// backlogs holds the chunks that their owners have yet to release. Each recipient in it has one sender, so an owner
// that hangs delays no other. It is safe for concurrent use.
type backlogs struct {
	mu     sync.Mutex
	chunks map[recipient][]layout.EvictableChunk
}

// add adds a namespace's chunks, and returns the recipients for which the caller must start senders.
func (b *backlogs) add(namespace uint32, chunks []layout.EvictableChunk) (added []recipient) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, c := range chunks {
		to := recipient{namespace, c.Owner}
		backlog, hasSender := b.chunks[to]
		if !hasSender {
			added = append(added, to)
		}
		if len(backlog) < maxBacklog {
			b.chunks[to] = append(backlog, c)
		}
	}
	return added
}

// next removes and returns some of a recipient's chunks. If there are none, its sender must exit.
func (b *backlogs) next(to recipient) []layout.EvictableChunk {
	b.mu.Lock()
	defer b.mu.Unlock()
	backlog := b.chunks[to]
	if len(backlog) == 0 {
		delete(b.chunks, to)
		return nil
	}
	n := min(len(backlog), maxChunkSet)
	b.chunks[to] = backlog[n:]
	return backlog[:n]
}

// runReleases releases the values that become obsolete in the shards that this node leads, until ctx is done.
func (s *leaderService) runReleases(ctx context.Context) {
	queues := map[uint32]*obsoleteQueue{}
	unsent := &backlogs{chunks: map[recipient][]layout.EvictableChunk{}}
	var senders sync.WaitGroup
	defer senders.Wait()
	ticks := time.Tick(interval)
	for {
		select {
		case <-s.changed:
		case <-ticks:
		case <-ctx.Done():
			return
		}
		s.collectObsolete(queues)
		for id, q := range queues {
			for _, to := range unsent.add(id, s.dueChunks(id, q)) {
				senders.Go(func() { s.sendReleases(ctx, unsent, to) })
			}
		}
		maps.DeleteFunc(queues, func(id uint32, _ *obsoleteQueue) bool { return s.cfg.Namespaces.Dropped(id) })
	}
}

func (s *leaderService) collectObsolete(queues map[uint32]*obsoleteQueue) {
	for _, r := range s.cfg.Replicas.All() {
		for _, v := range r.TakeObsolete() {
			if queues[v.Namespace] == nil {
				queues[v.Namespace] = &obsoleteQueue{}
			}
			queues[v.Namespace].push(v)
		}
	}
}

// dueChunks takes the chunks to release from a namespace's queue. It leaves out those whose owners are no members,
// because a node reconciles when it returns.
func (s *leaderService) dueChunks(namespace uint32, q *obsoleteQueue) []layout.EvictableChunk {
	ns := s.cfg.Namespaces.ByID(namespace)
	if ns == nil {
		return nil
	}
	due := q.popDue(s.reports.limit(ns)/obsoleteShare, s.rereads.get(ns))
	return slices.DeleteFunc(due, func(c layout.EvictableChunk) bool { return !isMember(s.cfg.Members.Node(c.Owner)) })
}

// sendReleases empties a recipient's backlog. It waits for an owner that is down, which may return with its drives.
func (s *leaderService) sendReleases(ctx context.Context, unsent *backlogs, to recipient) {
	for batch := unsent.next(to); batch != nil; batch = unsent.next(to) {
		req := newChunkSet(to.namespace, batch...)
		for ctx.Err() == nil && isMember(s.cfg.Members.Node(to.owner)) && !s.cfg.Namespaces.Dropped(to.namespace) {
			if _, err := callOwner(ctx, s, to.owner, kvdv1.Evictable_Release_FullMethodName, req, s.local.Release); err == nil {
				break
			}
			syncutil.Sleep(ctx, interval)
		}
	}
}

// Release implements kvdv1.EvictableServer.
func (s *ownerService) Release(ctx context.Context, req *kvdv1.ChunkSet) (*kvdv1.ReleaseChunksResponse, error) {
	ns, err := s.lookUp(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	for _, c := range req.GetChunks() {
		s.drop(ns, decodeChunk(c))
	}
	return &kvdv1.ReleaseChunksResponse{}, nil
}

func (s *ownerService) drop(ns *kvdv1.NamespaceInfo, c layout.EvictableChunk) {
	s.cfg.Tiers.DropChunk(ns, c)
	s.namespaces.get(ns).uncommitted.remove(c)
}
