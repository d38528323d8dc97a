package replica

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/engine"
)

const inventoryFile = "replicas.json"

// state is the state of a replica in the inventory. A replica is added to the inventory before its
// Raft log and applied state are created, and stays in it until they are durably deleted.
type state string

const (
	stateAbsent   state = ""         // not in the inventory
	stateCreating state = "creating" // data may be incomplete; has not participated in Raft
	stateOpen     state = "open"     // participates in Raft
	stateRemoving state = "removing" // data may be incomplete; no longer participates in Raft
)

// inventory lists a node's replicas by shard. The inventory file is not written until the set of
// replicas differs from the cluster's initial placement.
type inventory map[uint32]state

type inventoryJSON struct {
	Format   uint32    `json:"format"`
	Replicas inventory `json:"replicas"`
	Sum      string    `json:"sum"`
}

func (j inventoryJSON) checksum() string {
	j.Sum = ""
	b, _ := json.Marshal(j) // deterministic: map keys are sorted
	return fmt.Sprintf("%016x", xxh3.Hash(b))
}

// onlyFormatChanged reports whether the checksum matches once a supported format number is
// substituted. If so, an unknown number is corrupt, and not the format of another version of kvd.
func (j inventoryJSON) onlyFormatChanged() bool {
	for j.Format = compat.DataDir.Min; j.Format <= compat.DataDir.Max; j.Format++ {
		if j.checksum() == j.Sum {
			return true
		}
	}
	return false
}

func (c inventory) encode() []byte {
	j := inventoryJSON{Format: compat.DataDir.Max, Replicas: c}
	j.Sum = j.checksum()
	b, _ := json.MarshalIndent(j, "", "  ") // cannot fail for this type
	return append(b, '\n')
}

func decodeInventory(path string, b []byte) (inventory, error) {
	var j inventoryJSON
	err := json.Unmarshal(b, &j)
	if err := datadir.CheckFormat(path, b, compat.DataDir); err != nil && !j.onlyFormatChanged() {
		return nil, err
	}
	switch {
	case err != nil:
		return nil, dataLoss("%s is corrupt: %v", path, err)
	case j.Sum != j.checksum():
		return nil, dataLoss("%s is corrupt: checksum mismatch", path)
	case j.Format < 1 || j.Replicas == nil:
		return nil, dataLoss("%s is corrupt: missing format version or replica list", path)
	}
	for shard, s := range j.Replicas {
		if shard == 0 || shard > datadir.MaxShards || (s != stateCreating && s != stateOpen && s != stateRemoving) {
			return nil, dataLoss("%s is corrupt: invalid entry %q for shard %d", path, s, shard)
		}
	}
	return j.Replicas, nil
}

// dataLoss returns the error for missing or corrupt replica state.
func dataLoss(format string, args ...any) error {
	return fmt.Errorf("%w: %s", datadir.ErrDamaged, fmt.Sprintf(format, args...))
}

func (m *Manager) inventoryPath() string { return m.cfg.FS.PathJoin(m.cfg.Dir, inventoryFile) }

// loadInventory returns the list of replicas that is stored in dir, or nil if none has been
// written.
func loadInventory(files vfs.FS, dir string) (inventory, error) {
	path := files.PathJoin(dir, inventoryFile)
	b, err := fsutil.ReadFile(files, path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("%w: read %s: %w", datadir.ErrInvalid, path, err)
	}
	return decodeInventory(path, b)
}

// CheckFormat returns datadir.ErrInvalid if the file in dir that lists the node's replicas is
// corrupt or has a newer format. It modifies nothing.
func CheckFormat(files vfs.FS, dir string) error {
	_, err := loadInventory(files, dir)
	return err
}

// setStateLocked durably records whether a replica is absent, being created, open or being removed.
func (m *Manager) setStateLocked(shard uint32, s state) error {
	next := maps.Clone(m.mu.inventory)
	if s == stateAbsent {
		delete(next, shard)
	} else {
		next[shard] = s
	}
	if err := fsutil.WriteFile(m.cfg.FS, m.inventoryPath(), next.encode()); err != nil {
		return fmt.Errorf("%w: write %s: %w", datadir.ErrInvalid, m.inventoryPath(), err)
	}
	m.mu.inventory = next
	return nil
}

// recoverInventoryLocked loads and verifies the list of this node's replicas, and deletes those
// whose creation or removal was interrupted by a crash. A leader that still needs one will request
// it again.
func (m *Manager) recoverInventoryLocked() error {
	c, err := loadInventory(m.cfg.FS, m.cfg.Dir)
	if err != nil {
		return err
	}
	if c == nil {
		c = initialInventory(m.cfg.Identity)
	}
	if err := m.verifyInventory(c); err != nil {
		return err
	}
	m.mu.inventory = c
	for _, shard := range slices.Sorted(maps.Keys(c)) {
		if c[shard] != stateOpen {
			if err := m.destroyLocked(shard); err != nil {
				return err
			}
		}
	}
	return nil
}

// initialInventory returns the replicas assigned at bootstrap. A node that joined later has none.
func initialInventory(id *datadir.Identity) inventory {
	c := inventory{}
	for shard := uint32(1); shard <= id.Spec.GetShards(); shard++ {
		if voters, _ := meta.InitialPlacement(id.Spec, uint64(shard)); slices.Contains(voters, id.NodeID) {
			c[shard] = stateOpen
		}
	}
	return c
}

// verifyInventory checks that the inventory lists every replica that is stored on disk. A crash
// cannot leave a replica unlisted, but a lost or outdated inventory file can. That replica would
// never be opened, so its shard would silently lose a voter.
func (m *Manager) verifyInventory(c inventory) error {
	shards := m.cfg.Identity.Spec.GetShards()
	for shard := range c {
		if shard > shards {
			return dataLoss("%s lists shard %d, but the cluster has %d shards", m.inventoryPath(), shard, shards)
		}
	}
	for shard := uint32(1); shard <= shards; shard++ {
		stored, err := m.cfg.Engine.Group(uint64(shard)).Meta()
		if errors.Is(err, engine.ErrCorrupt) && c[shard] == stateOpen {
			// A corrupt replica need not stop the node, because openAll will find the damage too
			// and leave that replica closed.
			continue
		}
		if err != nil {
			return err
		}
		if stored.Conf != nil && c[shard] == stateAbsent {
			return dataLoss("%s is missing or outdated: it does not list the replica of shard %d that is stored on this node",
				m.inventoryPath(), shard)
		}
	}
	return nil
}
