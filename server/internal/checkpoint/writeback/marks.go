package writeback

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
)

// A mark is an object with a unique name that is written to a namespace's origin before the first
// write to a directory that no mark covers yet. Each node has its own configuration of object
// stores, so the same URL can lead to different buckets on different nodes, or to an empty mount
// point. A node therefore writes to an origin only if it has just seen the mark there.
//
// A bucket's lifecycle rule may delete the mark. A node recreates it only in a bucket where that
// node has seen it, and records those buckets on its own disk, because a record in the meta group
// would not say where a URL leads on this node. Any node may come to lead a queue, so all nodes
// look for a mark when it is created, when they start, and periodically. If a leader has missed the
// mark anyway, transferBlockedQueues probes the other voters, and one of them recreates it.
//
// A successor's nodes have no such records, so a mark that was deleted before they started is
// orphaned: no node sees it, or has ever seen it. Nothing then suggests that one node's bucket is
// more right than another's, so the leader creates the mark when it has something to upload, as it
// would for a new namespace.

const (
	// A node checks for each namespace's mark every markCheckInterval, or every markRetryInterval
	// while the check fails.
	markCheckInterval = 10 * time.Minute
	markRetryInterval = 30 * time.Second
	// announceTimeout is how long the creation of a namespace waits for the nodes to see its mark.
	announceTimeout = time.Second

	seenMarksFile = "marks.json"
)

// AnnounceMark has all live nodes look for the mark of a new namespace. A node that fails to see
// the mark retries in watchMarks.
func (s *Service) AnnounceMark(ctx context.Context, ns *kvdv1.NamespaceInfo) {
	ctx, cancel := context.WithTimeout(ctx, announceTimeout)
	defer cancel()
	req := &kvdv1.ProbeOriginRequest{NamespaceId: ns.GetId(), MarkOnly: true}
	var wg sync.WaitGroup
	for _, node := range s.liveNodes() {
		wg.Go(func() {
			if node == s.cfg.NodeID {
				_ = s.checkMark(ctx, ns)
			} else {
				_, _ = s.probeAt(ctx, node, req)
			}
		})
	}
	wg.Wait()
}

// watchMarks looks for the marks of all writable namespaces until ctx is done.
func (s *Service) watchMarks(ctx context.Context) {
	seen := map[uint32]time.Time{}
	for {
		for id := range seen {
			if s.cfg.Namespaces.Dropped(id) {
				delete(seen, id)
				s.cfg.SeenMarks.forget(s.marksName(id))
			}
		}
		for _, ns := range s.cfg.Namespaces.List() {
			due := ns.HasQueue() && time.Since(seen[ns.GetId()]) >= markCheckInterval
			// An error is ignored here, because an upload to the origin makes the same check, and
			// reports its failure. The origin's monitor reports an outage or a denial at once.
			if due && s.checkMark(ctx, ns) == nil {
				seen[ns.GetId()] = time.Now()
			}
		}
		if !syncutil.Sleep(ctx, markRetryInterval) {
			return
		}
	}
}

func (s *Service) checkMark(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	o, err := s.origin(ns)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	return o.CheckMark(ctx)
}

// isMarkOrphaned reports whether this node must upload to a namespace's bucket, and no live node
// has ever seen one of the namespace's marks. It is called when this node has just failed to find a
// mark.
func (s *Service) isMarkOrphaned(ctx context.Context, ns *kvdv1.NamespaceInfo) bool {
	if s.leaderOf(ns.GetId()) == nil || s.queueIsEmpty(ns) || s.cfg.SeenMarks.hasAny(s.marksName(ns.GetId())) {
		return false
	}
	req := &kvdv1.ProbeOriginRequest{NamespaceId: ns.GetId(), MarkOnly: true}
	var mayBeKnown atomic.Bool
	var probes sync.WaitGroup
	for _, node := range s.cfg.Members.LivePeers() {
		probes.Go(func() {
			if resp, _ := s.probeAt(ctx, node, req); !resp.GetMarkUnknown() {
				mayBeKnown.Store(true)
			}
		})
	}
	probes.Wait()
	return !mayBeKnown.Load()
}

// marksName returns the name under which SeenMarks has the locations of a namespace's marks. The
// name depends on the cluster's hash seed, because the node may keep the file when it joins an
// unrelated cluster, which uses the same namespace IDs.
func (s *Service) marksName(namespace uint32) string {
	return s.cfg.Cache.MarkID(fmt.Sprint(namespace)) + " "
}

// namespaceMarks implements origin.SeenMarks for one namespace.
type namespaceMarks struct {
	seen       *SeenMarks
	name       string // see Service.marksName
	isOrphaned func(context.Context) bool
}

func (m namespaceMarks) Add(location string) { m.seen.add(m.name + location) }

func (m namespaceMarks) MayRecreate(ctx context.Context, location string) bool {
	return m.seen.contains(m.name+location) || m.isOrphaned(ctx)
}

// SeenMarks remembers in which buckets this node has seen marks, in a file in the data directory.
type SeenMarks struct {
	fs   vfs.FS
	path string
	log  *slog.Logger

	mu  sync.Mutex
	set map[string]bool
}

// OpenSeenMarks returns the node's persistent record of the buckets in which it has seen a mark. A
// node may recreate a deleted mark only in those buckets. Failures to read or write the record are
// only logged, because a node that forgets a mark either sees it again or leaves recreating it to
// another node.
func OpenSeenMarks(fs vfs.FS, dataDir string, log *slog.Logger) *SeenMarks {
	s := &SeenMarks{fs: fs, path: fs.PathJoin(dataDir, seenMarksFile), log: log, set: map[string]bool{}}
	var stored []string
	if err := datadir.ReadRecord(fs, s.path, &stored); err != nil {
		log.Warn("failed to read which marks this node has seen", "err", err)
	}
	for _, mark := range stored {
		s.set[mark] = true
	}
	return s
}

func (s *SeenMarks) contains(mark string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.set[mark]
}

// hasAny reports whether the marks with a name have been seen in any location.
func (s *SeenMarks) hasAny(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for mark := range s.set {
		if strings.HasPrefix(mark, name) {
			return true
		}
	}
	return false
}

func (s *SeenMarks) add(mark string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.set[mark] {
		return
	}
	s.set[mark] = true
	if err := datadir.WriteRecord(s.fs, s.path, slices.Sorted(maps.Keys(s.set))); err != nil {
		s.log.Warn("failed to record that this node has seen a mark", "err", err)
	}
}

// forget removes the marks with a name, in all locations. It changes only the set in memory. The
// next call of add that records a new mark rewrites the file.
func (s *SeenMarks) forget(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.set, func(mark string, _ bool) bool { return strings.HasPrefix(mark, name) })
}
