package writeback

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/storage/origin"
)

// Only a node that has seen a mark recreates it, and any node may come to lead a queue. So all nodes look
// for a mark when it is made, when they start, and from time to time. If a leader has still missed it, the
// probe of a handover makes another voter recreate it.

const (
	// A node looks for marks every markCheckInterval, and every markRetryInterval for those that it has missed.
	markCheckInterval = 10 * time.Minute
	markRetryInterval = 30 * time.Second
	// announceTimeout is how long the creation of a namespace waits for the nodes to see its mark.
	announceTimeout = time.Second

	seenMarksFile = "marks.json"
)

// AnnounceMark has the connected nodes look for the mark of a new namespace. Those that fail try again
// by themselves.
func (s *Service) AnnounceMark(ctx context.Context, ns *kvdv1.NamespaceInfo) {
	ctx, cancel := context.WithTimeout(ctx, announceTimeout)
	defer cancel()
	req := &kvdv1.ProbeOriginRequest{NamespaceId: ns.GetId(), MarkOnly: true}
	var wg sync.WaitGroup
	for _, node := range s.connectedNodes() {
		wg.Go(func() {
			if node == s.cfg.NodeID {
				_ = s.checkMark(ctx, ns)
			} else {
				_ = s.probeAt(ctx, node, req)
			}
		})
	}
	wg.Wait()
}

// watchMarks looks for the marks of all writable namespaces until ctx is done.
func (s *Service) watchMarks(ctx context.Context) {
	seen := map[uint32]time.Time{}
	for {
		for _, ns := range s.cfg.Namespaces.List() {
			due := ns.GetWritable() && time.Since(seen[ns.GetId()]) >= markCheckInterval
			if due && s.checkMark(ctx, ns) == nil { // backlogs report a failure once it matters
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

// sightings implements origin.Sightings with a file.
type seenMarks struct {
	fs   vfs.FS
	path string
	log  *slog.Logger

	mu  sync.Mutex
	set map[string]bool
}

// OpenSeenMarks returns the marks that the node with the given data directory has seen. Failures are
// only logged: a node that forgets a mark sees it again, or leaves it to others.
func OpenSeenMarks(fs vfs.FS, dataDir string, log *slog.Logger) origin.SeenMarks {
	s := &seenMarks{fs: fs, path: fs.PathJoin(dataDir, seenMarksFile), log: log, set: map[string]bool{}}
	var stored []string
	if err := datadir.ReadRecord(fs, s.path, &stored); err != nil {
		log.Warn("failed to read which marks this node has seen", "err", err)
	}
	for _, mark := range stored {
		s.set[mark] = true
	}
	return s
}

func (s *seenMarks) Contains(mark string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.set[mark]
}

func (s *seenMarks) Add(mark string) {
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
