package salvage

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// restoreReferences returns, by shard, the commands that protect shared chunks from garbage
// collection after a recovery. If a large value A uses the chunks of a value B, a reference in B's
// shard keeps those chunks alive. A may be in another shard, so it can survive while the reference
// is lost. Deleting B would then free chunks that A needs.
//
// The shards listed in complete have lost no writes and need no commands. A superfluous reference
// is harmless, because the garbage collector removes it once the value that it was added for is
// gone.
func restoreReferences(chosen []*replica, complete []uint32) (map[uint32][]*kvdv1.Command, error) {
	commands := map[uint32][]*kvdv1.Command{}
	add := func(namespace uint32, referrer []byte, m layout.Manifest) {
		ops := map[uint32]*kvdv1.BlobOp{}
		for _, e := range m.Extents {
			shard := e.ID.Shard()
			if e.ID == m.ID || slices.Contains(complete, shard) {
				continue
			}
			op := ops[shard]
			if op == nil {
				op = &kvdv1.BlobOp{
					Action: kvdv1.BlobOp_ACTION_RESTORE_REFERENCES, NamespaceId: namespace, Id: bytes.Clone(referrer),
				}
				ops[shard] = op
				cmd := &kvdv1.Command{Op: &kvdv1.Command_Blob{Blob: op}}
				commands[shard] = append(commands[shard], cmd)
			}
			op.Shared = append(op.Shared, e.ID[:])
			op.SharedBytes = append(op.SharedBytes, e.BlobSize)
		}
	}
	for _, r := range chosen[1:] {
		if r == nil {
			continue
		}
		err := fsm.SharingValues(r.engine.Group(r.group), add)
		// The readable part of a corrupt replica is still recovered, so corruption is not a reason
		// to skip the values in its Raft log.
		if err == nil || errors.Is(err, engine.ErrCorrupt) {
			err = r.loggedValues(add)
		}
		if err != nil {
			return nil, fmt.Errorf("find the shared values of shard %d: %w", r.group, err)
		}
	}
	return commands, nil
}

// loggedValues calls f for the manifest of each large value and each part in the log entries that r
// has not applied. referrer is the blob that needs references to the chunks that the manifest
// shares.
func (r *replica) loggedValues(f func(namespace uint32, referrer []byte, m layout.Manifest)) error {
	return r.unappliedCommands(func(cmd *kvdv1.Command) {
		put := cmd.GetPut()
		blob := cmd.GetBlob()
		if m, err := layout.DecodeManifest(put.GetValue()); err == nil && put.GetManifest() {
			f(put.GetNamespaceId(), m.ID[:], m)
		}
		if m, err := layout.DecodeManifest(blob.GetPart().GetManifest()); err == nil {
			f(blob.GetNamespaceId(), blob.GetPartOf(), m)
		}
	})
}
