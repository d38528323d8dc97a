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
	// A node looks for marks every lookInterval, and every retryInterval for those that it has missed.
	lookInterval  = 10 * time.Minute
	retryInterval = 30 * time.Second
	// announceTimeout is how long the creation of a namespace waits for the nodes to see its mark.
	announceTimeout = time.Second

	sightingsFile = "marks.json"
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
			due := ns.GetWritable() && time.Since(seen[ns.GetId()]) >= lookInterval
			if due && s.checkMark(ctx, ns) == nil { // backlogs report a failure once it matters
				seen[ns.GetId()] = time.Now()
			}
		}
		if !syncutil.Sleep(ctx, retryInterval) {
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
type sightings struct {
	fs   vfs.FS
	path string
	log  *slog.Logger

	mu  sync.Mutex
	set map[string]bool
}

// OpenSightings returns the marks that the node with the given data directory has seen. Failures are
// only logged: a node that forgets a mark sees it again, or leaves it to others.
func OpenSightings(fs vfs.FS, dataDir string, log *slog.Logger) origin.Sightings {
	s := &sightings{fs: fs, path: fs.PathJoin(dataDir, sightingsFile), log: log, set: map[string]bool{}}
	var stored []string
	if err := datadir.ReadRecord(fs, s.path, &stored); err != nil {
		log.Warn("failed to read which marks this node has seen", "err", err)
	}
	for _, sighting := range stored {
		s.set[sighting] = true
	}
	return s
}

func (s *sightings) Contains(sighting string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.set[sighting]
}

func (s *sightings) Add(sighting string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.set[sighting] {
		return
	}
	s.set[sighting] = true
	if err := datadir.WriteRecord(s.fs, s.path, slices.Sorted(maps.Keys(s.set))); err != nil {
		s.log.Warn("failed to record that this node has seen a mark", "err", err)
	}
}
