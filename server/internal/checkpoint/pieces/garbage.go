package pieces

import (
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/quota"
	"github.com/kvd-io/kvd/storage/layout"
)

// checkGarbage applies quota.CheckGarbage to the pieces of ns, all of whose records are in l's shard.
// Open blobs and values that await their upload do not count, because the dirty limit bounds them.
func (m *Manager) checkGarbage(l *leader, ns *kvdv1.NamespaceInfo) error {
	usage := l.replica.Usage(ns.GetId())
	return quota.CheckGarbage(ns, usage.ReplacedBytes+usage.RetainedBytes(), m.room.Load())
}

// shortRoomFactor is how many times the size of the replaced values must fit in the room that is left. It
// leaves writers a margin for the seconds that it takes to free those values.
const shortRoomFactor = 4

// IsShortOfRoom reports whether the replaced values in the shards that this node leads may soon make writers
// wait, either at the limit of checkGarbage or because the drives are full.
func (m *Manager) IsShortOfRoom() bool {
	var garbage int64
	for _, l := range m.directory.leaders() {
		for _, ns := range l.replica.NamespacesWithPieces() {
			usage := l.replica.Usage(ns)
			garbage += usage.ReplacedBytes + usage.RetainedBytes()
		}
	}
	return garbage > m.room.Load()/shortRoomFactor
}

// measureRoom returns how many more bytes the members can store in pieces, counting each once. answers
// has the result of a poll by node ID, with nil for a failure. A node that was not polled has no copy of
// this leader's pieces, and counts as empty.
func (m *Manager) measureRoom(v view, answers map[uint64]*kvdv1.ConfirmCopiesResponse) int64 {
	pieceBytes := int64(m.cfg.PieceChunks) * layout.ChunkSize
	var total, largest int64
	for _, node := range v.all {
		available := int64(node.GetCapacity().GetWriteBytes())
		if answer, polled := answers[node.GetNodeId()]; polled {
			available = answer.GetAvailableBytes()
		}
		// A node takes no copy unless a whole piece would fit.
		usable := max(min(available, maxNodeBytes)-pieceBytes, 0)
		total += usable
		largest = max(largest, usable)
	}
	if v.required <= 1 {
		return total
	}
	// However much room one node has, the other copies must be elsewhere.
	return min(total/int64(v.required), total-largest)
}

// maxNodeBytes keeps the sum of the nodes' space from overflowing.
const maxNodeBytes = 1 << 48
