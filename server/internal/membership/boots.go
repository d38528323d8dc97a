package membership

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/datadir"
)

const (
	bootsFile = "boots.json"
	// maxBoots is the number of its own boot IDs that a node remembers.
	maxBoots = 32
)

// bootLog detects a data directory that was replaced by an older copy of itself.
//
// Each time a node starts, it stores a new random boot ID before it takes part in Raft. A peer
// stores that ID too before it accepts the node's messages. A directory that lacks a boot ID that a
// peer has seen was therefore rolled back. Counting boots would not be enough, because an old copy
// could reach the same count by restarting.
type bootLog struct {
	own atomic.Pointer[kvdv1.BootHistory] // immutable; replaced under mu

	mu    sync.Mutex
	peers map[uint64]*kvdv1.BootHistory // latest known boot of each peer, by node ID
	save  func() error                  // nil until LoadBoots
}

type bootsJSON struct {
	Own   *kvdv1.BootHistory            `json:"own"`
	Peers map[uint64]*kvdv1.BootHistory `json:"peers"`
}

// rolledBack compares a node's own boot history with the history that a peer has seen. It reports
// whether the node lacks the latest boot that the peer knows of. It returns false if that boot is
// older than the node's retained history.
func rolledBack(history, seen *kvdv1.BootHistory) bool {
	if len(seen.GetBootIds()) == 0 {
		return false
	}
	if seen.GetCount() > history.GetCount() {
		return true
	}
	age := history.GetCount() - seen.GetCount()
	ids := history.GetBootIds()
	return age < uint64(len(ids)) && ids[age] != seen.GetBootIds()[0]
}

func (b *bootLog) lastSeen(node uint64) *kvdv1.BootHistory {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.peers[node]
}

// LoadBoots reads the boot histories of this node and its peers from the data directory dir. It
// writes nothing.
func (m *Manager) LoadBoots(fs vfs.FS, dir string) error {
	b := &m.boots
	path := fs.PathJoin(dir, bootsFile)
	b.mu.Lock()
	defer b.mu.Unlock()
	stored := bootsJSON{Peers: map[uint64]*kvdv1.BootHistory{}}
	err := datadir.ReadRecord(fs, path, &stored)
	b.own.Store(stored.Own)
	b.peers = stored.Peers
	b.save = func() error { return datadir.WriteRecord(fs, path, bootsJSON{b.own.Load(), b.peers}) }
	return err
}

// RecordBoot durably adds this process's boot ID to the node's boot history. It must be called
// before the node opens a Raft stream.
func (m *Manager) RecordBoot() error {
	b := &m.boots
	b.mu.Lock()
	defer b.mu.Unlock()
	old := b.own.Load()
	ids := append([]uint64{m.cfg.BootID}, old.GetBootIds()...)
	b.own.Store(&kvdv1.BootHistory{Count: old.GetCount() + 1, BootIds: ids[:min(len(ids), maxBoots)]})
	return b.save()
}

// RecordPeerBoot records the boot ID of a peer that has passed CheckPeer and is not a duplicate. It
// returns a status error if the peer's data directory was rolled back to an older copy.
func (m *Manager) RecordPeerBoot(from *kvdv1.Identity) error {
	b := &m.boots
	id := from.GetNodeId()
	history := from.GetBoots()
	b.mu.Lock()
	defer b.mu.Unlock()
	if rolledBack(history, b.peers[id]) {
		return rolledBackStatus(id)
	}
	if history.GetCount() > b.peers[id].GetCount() {
		b.peers[id] = &kvdv1.BootHistory{Count: history.GetCount(), BootIds: []uint64{from.GetBootId()}}
		if err := b.save(); err != nil {
			// Accept the peer anyway. Otherwise a full disk would cut this node off from every peer
			// that restarts.
			m.log.Warn("failed to save a peer's boot ID", "peer", id, "err", err)
		}
	}
	return nil
}

func rolledBackStatus(id uint64) error {
	return wrongCluster("node %d runs on an outdated copy of its data directory", id)
}

// checkNotRolledBack returns datadir.ErrDamaged if the peer that sent resp has seen a boot of this
// node that the data directory has no record of. As an exception, it returns nil if another process
// with this node's identity is connected to that peer, because this process is then a duplicate and
// must not trigger a repair.
func (m *Manager) checkNotRolledBack(resp *kvdv1.HelloResponse) error {
	if len(resp.GetOtherBoots()) > 0 || !rolledBack(m.boots.own.Load(), resp.GetLastBoot()) {
		return nil
	}
	return fmt.Errorf("%w: data directory %s was rolled back to an older copy: it has no record of this node's startup number %d, although node %d saw that startup",
		datadir.ErrDamaged, m.dir.Path(), resp.GetLastBoot().GetCount(), resp.GetSelf().GetNodeId())
}
