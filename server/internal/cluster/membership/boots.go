package membership

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
)

const (
	bootsFile = "boots.json"
	// maxBoots is the number of its own boot IDs, one for each start, that a node remembers.
	maxBoots = 32
	// progressSaveInterval is the minimum time between two saves of how far the other nodes' Raft
	// logs have advanced. A crash loses what this node has learned since the last save.
	progressSaveInterval = 100 * time.Millisecond
)

// Log is the node's Raft log store. engine.Engine implements it. LogProgress returns the node's
// progress, a number that every synced write raises and no crash lowers. The note is a small
// durable value, in which the Manager stores the progress of the other nodes.
type Log interface {
	LogProgress() uint64
	Note() ([]byte, error)
	SetNote([]byte) error
}

// bootLog detects a data directory that was rolled back, that is, replaced by an older copy of
// itself. A boot is one run of a node's process.
//
// Each time a node starts, it stores a new random boot ID before it takes part in Raft, along with
// the progress that its log had made by the end of the previous boot. A peer stores that ID too
// before it accepts the node's messages, and then tracks the node's progress. A directory that
// lacks a boot or progress that a peer has seen was therefore rolled back. Counting boots would not
// be enough without the IDs, because an old directory could reach the same count by starting again.
type bootLog struct {
	// own is this node's boot history, the list of its recent starts. It is never modified, only
	// replaced while mu is held.
	own        atomic.Pointer[kvdv1.BootHistory]
	log        Log             // set by RecordBoot, before any Raft stream opens
	progressed syncutil.Signal // notified when a peer reports that its Raft log has advanced

	mu    sync.Mutex
	peers map[uint64]*peerProgress // latest known start and log progress of each peer, by node ID
	// startupResponses holds the Hello responses that Verify received before the log was open.
	// RecordBoot compares them with the log's progress, which is unknown until then.
	startupResponses []*kvdv1.HelloResponse
	save             func() error // writes bootsFile; nil until LoadBoots
}

// peerProgress is the latest known boot of a peer, and how far the peer's Raft log has advanced
// during that boot. The progress is atomic because every batch of Raft messages may raise it.
type peerProgress struct {
	count, id uint64
	progress  atomic.Uint64
}

func (s *peerProgress) proto() *kvdv1.PeerProgress {
	if s == nil {
		return nil
	}
	return &kvdv1.PeerProgress{BootCount: s.count, BootId: s.id, Progress: s.progress.Load()}
}

// advance raises the recorded progress of the peer's Raft log and reports whether it changed.
func (s *peerProgress) advance(progress uint64) bool {
	for old := s.progress.Load(); old < progress; old = s.progress.Load() {
		if s.progress.CompareAndSwap(old, progress) {
			return true
		}
	}
	return false
}

type bootsJSON struct {
	Own   *kvdv1.BootHistory             `json:"own"`
	Peers map[uint64]*kvdv1.PeerProgress `json:"peers"`
}

// rolledBack reports whether a node's data directory has been replaced by an older copy. It
// compares the directory's history of process starts (boots) with the latest boot that a peer has
// seen. The directory is older if it lacks that boot, or if its Raft log ended that boot at an
// earlier position than the peer saw. If the boot is too old to be in the retained history,
// rolledBack returns false.
func rolledBack(history *kvdv1.BootHistory, seen *kvdv1.PeerProgress) bool {
	if seen.GetBootCount() == 0 {
		return false
	}
	if seen.GetBootCount() > history.GetCount() {
		return true
	}
	age := history.GetCount() - seen.GetBootCount()
	ids := history.GetBootIds()
	if age < uint64(len(ids)) && ids[age] != seen.GetBootId() {
		return true
	}
	survived := history.GetProgress()
	return age > 0 && age < uint64(len(survived)) && survived[age] < seen.GetProgress()
}

func (b *bootLog) lastSeen(node uint64) *kvdv1.PeerProgress {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.peers[node].proto()
}

func (b *bootLog) forget(node uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.peers, node)
}

func (b *bootLog) peerProgressLocked() map[uint64]*kvdv1.PeerProgress {
	all := make(map[uint64]*kvdv1.PeerProgress, len(b.peers))
	for node, s := range b.peers {
		all[node] = s.proto()
	}
	return all
}

// mergeLocked adds the boot IDs and Raft log progress of peers, as read from disk, where they are
// newer than those in memory.
func (b *bootLog) mergeLocked(stored map[uint64]*kvdv1.PeerProgress) {
	for node, s := range stored {
		if known := b.peers[node]; known == nil || known.count < s.GetBootCount() {
			b.peers[node] = &peerProgress{count: s.GetBootCount(), id: s.GetBootId()}
		}
		if known := b.peers[node]; known.id == s.GetBootId() {
			known.advance(s.GetProgress())
		}
	}
}

// LoadBoots reads the recorded boots of this node and its peers from the data directory dir. It
// writes nothing.
func (m *Manager) LoadBoots(fs vfs.FS, dir string) error {
	b := &m.boots
	path := fs.PathJoin(dir, bootsFile)
	b.mu.Lock()
	defer b.mu.Unlock()
	var stored bootsJSON
	err := datadir.ReadRecord(fs, path, &stored)
	b.own.Store(stored.Own)
	b.peers = map[uint64]*peerProgress{}
	b.mergeLocked(stored.Peers)
	b.save = func() error { return datadir.WriteRecord(fs, path, bootsJSON{b.own.Load(), b.peerProgressLocked()}) }
	return err
}

// RecordBoot durably adds this process's boot ID to the node's list of recent starts, along with
// the position at which the previous process left the Raft log. It must be called before anything
// is written to that log or a Raft stream is opened, because new writes would advance the position
// and could hide that the data directory was replaced by an older copy. It returns
// datadir.ErrDamaged if a peer's response during Verify shows such a replacement.
func (m *Manager) RecordBoot(log Log) error {
	note, err := log.Note()
	if err != nil {
		return err
	}
	stored := &kvdv1.PeerProgressMap{}
	if err := proto.Unmarshal(note, stored); err != nil {
		return fmt.Errorf("%w: decode the progress of other nodes: %w", datadir.ErrDamaged, err)
	}
	b := &m.boots
	b.mu.Lock()
	defer b.mu.Unlock()
	b.log = log
	b.mergeLocked(stored.GetByNode())

	old := b.own.Load()
	ids := append([]uint64{m.cfg.BootID}, old.GetBootIds()...)
	ids = ids[:min(len(ids), maxBoots)]
	// The history holds the final position of the Raft log for each run of the node's process,
	// newest first. The current run has not ended, so it gets the placeholder 0. The previous run's
	// placeholder is replaced by the log's present position, which is where that run left it.
	earlierBoots := old.GetProgress()[min(len(old.GetProgress()), 1):]
	progress := append([]uint64{0, log.LogProgress()}, earlierBoots...)
	b.own.Store(&kvdv1.BootHistory{
		Count: old.GetCount() + 1, BootIds: ids, Progress: progress[:min(len(progress), len(ids))],
	})
	err = b.save()
	for _, resp := range b.startupResponses {
		err = cmp.Or(err, m.checkNotRolledBack(resp))
	}
	return err
}

func (b *bootLog) setStartupResponses(responses []*kvdv1.HelloResponse) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.startupResponses = responses
}

// Progress returns the sequence number of this node's log store, which every synced write raises
// and no crash lowers. It returns 0 before RecordBoot.
func (m *Manager) Progress() uint64 {
	if m.boots.log == nil {
		return 0
	}
	return m.boots.log.LogProgress()
}

// RecordPeerBoot records the boot ID, which identifies one run of a process, of a peer that has
// passed CheckPeer and whose node ID no other process is using. It returns a non-blocking function
// that records how far the peer's Raft log has advanced. It returns a status error if the peer's
// data directory was rolled back to an older copy.
func (m *Manager) RecordPeerBoot(from *kvdv1.Identity) (advance func(progress uint64), err error) {
	b := &m.boots
	id := from.GetNodeId()
	history := from.GetBoots()
	b.mu.Lock()
	defer b.mu.Unlock()
	seen := cmp.Or(b.peers[id], &peerProgress{})
	if rolledBack(history, seen.proto()) {
		return nil, rolledBackStatus(id)
	}
	if history.GetCount() > seen.count {
		seen = &peerProgress{count: history.GetCount(), id: from.GetBootId()}
		b.peers[id] = seen
		if err := b.save(); err != nil {
			// The peer is accepted even though its new boot ID could not be saved. Otherwise a full disk
			// would cut this node off from every peer that restarts.
			m.log.Warn("failed to save a peer's boot ID", "peer", id, "err", err)
		}
	}
	return func(progress uint64) {
		if seen.advance(progress) {
			b.progressed.Notify()
		}
	}, nil
}

// SaveProgress durably stores the latest boot ID and Raft log progress that this node has seen of
// each peer.
func (m *Manager) SaveProgress() error {
	b := &m.boots
	b.mu.Lock()
	progress := &kvdv1.PeerProgressMap{ByNode: b.peerProgressLocked()}
	b.mu.Unlock()
	note, err := proto.MarshalOptions{Deterministic: true}.Marshal(progress)
	if err != nil {
		return fmt.Errorf("encode the progress of other nodes: %w", err)
	}
	return b.log.SetNote(note)
}

// RunProgressSaver calls SaveProgress whenever a peer reports that its Raft log has advanced, and
// once more when ctx is done.
func (m *Manager) RunProgressSaver(ctx context.Context) {
	for ctx.Err() == nil {
		select {
		case <-m.boots.progressed:
		case <-ctx.Done():
		}
		if err := m.SaveProgress(); err != nil {
			// A write to the log store has failed. That stops the node, so there is no point in retrying.
			return
		}
		if ctx.Err() == nil && !syncutil.Sleep(ctx, progressSaveInterval) {
			_ = m.SaveProgress()
		}
	}
}

func rolledBackStatus(id uint64) error {
	return wrongCluster("node %d runs on an outdated copy of its data directory", id)
}

// checkNotRolledBack returns datadir.ErrDamaged if the peer that sent resp remembers a start of
// this node, or a write to its Raft log, that this node's data directory lacks. It returns nil,
// however, if another process with this node's identity is connected to that peer. This process is
// then a duplicate, and reporting damage would make it discard its data and try to replace a node
// that is still running.
func (m *Manager) checkNotRolledBack(resp *kvdv1.HelloResponse) error {
	if len(resp.GetOtherBoots()) > 0 || !rolledBack(m.boots.own.Load(), resp.GetLastSeen()) {
		return nil
	}
	return fmt.Errorf("%w: data directory %s was rolled back to an older copy: "+
		"it lacks writes that node %d saw this node make after its startup number %d",
		datadir.ErrDamaged, m.dir.Path(), resp.GetSelf().GetNodeId(), resp.GetLastSeen().GetBootCount())
}
