package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/encoding/protojson"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/fsutil"
)

const (
	// IdentityFile is the name of the file that stores the Identity.
	IdentityFile = "cluster.json"

	// MaxShards is the maximum number of shards in a cluster.
	MaxShards = 4095
	// MaxReplication is the maximum replication factor.
	MaxReplication = 7
)

// Identity binds a data directory to one node of one cluster. It is durable before the node takes
// part in Raft.
type Identity struct {
	Spec   *kvdv1.ClusterSpec `json:"-"`
	NodeID uint64             `json:"node_id"`
	// Joined is the incarnation (random data directory ID) of a node that joined after bootstrap.
	// It is zero for the initial nodes, whose incarnations are in the cluster spec.
	Joined uint64     `json:"joined,omitempty,string"`
	Role   kvdv1.Role `json:"role,omitempty"`
	// Opened is set once every initial replica has a durable Raft hard state. From then on, a
	// missing hard state means that the Raft log was lost.
	Opened bool `json:"opened"`
}

// Incarnation returns the random number that distinguishes this data directory from any other
// created for the same node ID. It returns zero if the node neither joined nor is a founding
// member.
func (id *Identity) Incarnation() uint64 {
	for _, n := range id.Spec.GetNodes() {
		if n.GetNodeId() == id.NodeID {
			return n.GetIncarnation()
		}
	}
	return id.Joined
}

// Validate checks an identity that was read from disk or received from a peer.
func (id *Identity) Validate() error {
	m := id.Spec
	initial := m.GetReplication()
	target := m.GetTargetReplication()
	switch {
	case m.GetFormat() != kvdv1.SpecFormat && m.GetFormat() != kvdv1.SpecFormatIndexOne:
		return fmt.Errorf("cluster spec has format %d, but this kvd supports formats %d and %d",
			m.GetFormat(), kvdv1.SpecFormat, kvdv1.SpecFormatIndexOne)
	case len(m.GetClusterId()) != 32:
		return fmt.Errorf("cluster ID %q must have 32 digits", m.GetClusterId())
	case m.GetShards() == 0 || m.GetShards() > MaxShards:
		return fmt.Errorf("shard count %d must be between 1 and %d", m.GetShards(), MaxShards)
	case initial%2 == 0 || int(initial) > min(MaxReplication, len(m.GetNodes())):
		return fmt.Errorf("replication factor %d is invalid for %d nodes: it must be 1, 3, "+
			"5 or 7 and not exceed the number of nodes", initial, len(m.GetNodes()))
	case target != 0 && (target%2 == 0 || target > MaxReplication || target <= initial):
		return fmt.Errorf("target replication factor %d must be odd, above the initial factor %d and at most %d",
			target, initial, MaxReplication)
	}
	seen := map[uint64]bool{}
	for _, n := range m.GetNodes() {
		if n.GetNodeId() == 0 || n.GetIncarnation() == 0 || n.GetAddress() == "" || seen[n.GetNodeId()] {
			return fmt.Errorf("node %d in the cluster spec needs a unique ID, an address and an incarnation", n.GetNodeId())
		}
		seen[n.GetNodeId()] = true
	}
	if id.NodeID == 0 || seen[id.NodeID] == (id.Joined != 0) {
		return fmt.Errorf("node %d must be recorded either as a founding member in the cluster spec or "+
			"as having joined later, but not both", id.NodeID)
	}
	return nil
}

// identityJSON is the encoding of an Identity on disk.
type identityJSON struct {
	Format uint32 `json:"format"`
	Identity
	RawSpec  json.RawMessage `json:"spec"`
	Checksum string          `json:"checksum"`
}

// checksum returns the checksum of all fields except Checksum. Whitespace in RawSpec does not
// affect it, because json.Marshal removes that whitespace.
func (j identityJSON) checksum() string {
	j.Checksum = ""
	b, _ := json.Marshal(j)
	return fmt.Sprintf("%016x", xxh3.Hash(b))
}

// LoadIdentity returns the stored identity, or nil if the directory is new.
func (d *Dir) LoadIdentity() (*Identity, error) {
	var raw json.RawMessage
	switch found, err := d.ReadJSON(IdentityFile, &raw); {
	case errors.Is(err, ErrDamaged), fsutil.IsDamage(err):
		return nil, fmt.Errorf("%w; restore the file or replace this node", err)
	case err != nil:
		return nil, err
	case !found:
		return nil, d.checkEmpty()
	}
	path := filepath.Join(d.path, IdentityFile)
	if err := CheckFormat(path, raw, compat.DataDir); err != nil && !onlyFormatChanged(raw) {
		return nil, err
	}
	id, err := decodeIdentity(raw)
	if err != nil {
		return nil, fmt.Errorf("%w: %s is corrupt: %w", ErrDamaged, path, err)
	}
	if err := id.Validate(); err != nil {
		return nil, fmt.Errorf("%w: validate identity file %s: %w", ErrFormat, path, err)
	}
	return id, nil
}

// ReadIdentity is like Dir.LoadIdentity for a directory that the caller has not locked.
func ReadIdentity(path string) (*Identity, error) { return (&Dir{path: path}).LoadIdentity() }

// IdentityFormat returns the format that the identity file in the directory at path states. The
// caller must have loaded the identity, which validates the file.
func IdentityFormat(path string) (uint32, error) {
	var j identityJSON
	_, err := (&Dir{path: path}).ReadJSON(IdentityFile, &j)
	return j.Format, err
}

// onlyFormatChanged reports whether the identity file b matches its checksum once its format number
// is replaced by a supported one. If so, an unknown format number is due to corruption, and not to
// another version of kvd.
func onlyFormatChanged(b []byte) bool {
	var j identityJSON
	if json.Unmarshal(b, &j) != nil {
		return false
	}
	for j.Format = compat.DataDir.Min; j.Format <= compat.DataDir.Max; j.Format++ {
		if j.checksum() == j.Checksum {
			return true
		}
	}
	return false
}

func decodeIdentity(b []byte) (*Identity, error) {
	var j identityJSON
	if err := json.Unmarshal(b, &j); err != nil {
		return nil, err
	}
	if got := j.checksum(); got != j.Checksum {
		return nil, fmt.Errorf("the file's contents have checksum %s, but the checksum stored in the file is %s",
			got, j.Checksum)
	}
	j.Spec = &kvdv1.ClusterSpec{}
	return &j.Identity, protojson.Unmarshal(j.RawSpec, j.Spec)
}

// checkEmpty is called for a directory without an identity file. It fails if the directory contains
// a Raft log or applied state, because there is no way to tell which node that data belongs to.
func (d *Dir) checkEmpty() error {
	// ErrDamaged makes the node move the directory's log and state aside and start empty, which
	// must not happen to another program's files. It is therefore returned only if the directory
	// has the file SYNCED, which kvd's storage engine writes.
	switch found, err := d.exists("SYNCED"); {
	case err != nil:
		return err
	case found:
		return fmt.Errorf("%w: %s has Raft log or state data but no %s", ErrDamaged, d.path, IdentityFile)
	}
	for _, name := range []string{"log", "state"} {
		switch found, err := d.exists(name); {
		case err != nil:
			return err
		case found:
			return fmt.Errorf("%w: %s has a %s store but no %s; restore the file or use an empty directory",
				ErrFormat, d.path, name, IdentityFile)
		}
	}
	return nil
}

// SaveIdentity atomically and durably replaces the stored identity.
func (d *Dir) SaveIdentity(id *Identity) error {
	spec, err := protojson.Marshal(id.Spec)
	if err != nil {
		return fmt.Errorf("encode cluster spec: %w", err)
	}
	j := identityJSON{Format: compat.DataDir.Max, Identity: *id, RawSpec: spec}
	j.Checksum = j.checksum()
	return d.WriteJSON(IdentityFile, j)
}
