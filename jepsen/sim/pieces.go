package sim

import (
	"bytes"
	"path"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/storage/piece"
)

// requiredCopies is the number of disks that must have each byte of an acknowledged value.
const requiredCopies = 2

func (s *sim) piecesDir() string { return piece.Dir("data", s.spec.GetClusterId()) }

// files returns the copies on a node's disk, whether or not they are synced.
func (n *node) files() []piece.File { return must(piece.List(n.mem, n.s.piecesDir())) }

// durableFiles returns the contents of the node's copies that would outlast both a power failure and a
// sync of their directory.
func (n *node) durableFiles() (contents [][]byte) {
	synced := image(n.mem, false)
	present := n.files()
	for _, f := range must(piece.List(synced, n.s.piecesDir())) {
		if slices.ContainsFunc(present, func(other piece.File) bool { return other.ID == f.ID }) {
			contents = append(contents, must(fsutil.ReadFile(synced, path.Join(n.s.piecesDir(), f.Name()))))
		}
	}
	return contents
}

// checkDurable requires enough synced copies of each large value that the bucket still needs. It searches
// the disks for the value's bytes, and so depends neither on the nodes' records nor on their checksums.
func (s *sim) checkDurable() {
	needed := slices.DeleteFunc(slices.Clone(s.ops), func(op *history.Op) bool { return !s.isNeeded(op) })
	if len(needed) == 0 || s.drivesLost {
		return
	}
	var disks [][]byte
	for _, n := range s.nodes {
		disks = append(disks, bytes.Join(n.durableFiles(), nil))
	}
	for _, op := range needed {
		s.count("durability checked")
		value := payload(op.Value, op.Size)
		if op.Composed() {
			value = worker.Value(op.Value, op.Size)
		}
		for offset := 0; offset < op.Size; offset += largeChunkSize {
			chunk := value[offset:min(offset+largeChunkSize, op.Size)]
			if copies := countContaining(disks, chunk); copies < requiredCopies {
				s.violation("value %d of %s is acknowledged, but %d disks have synced its chunk at offset %d",
					op.Value, op.Key, copies, offset)
				return
			}
		}
	}
}

func countContaining(disks [][]byte, chunk []byte) (n int) {
	for _, disk := range disks {
		if bytes.Contains(disk, chunk) {
			n++
		}
	}
	return n
}

// isNeeded reports whether op is an acknowledged put of a large value that is not in the bucket, and that
// no other write can have replaced.
func (s *sim) isNeeded(op *history.Op) bool {
	isPut := op.Kind.Stores() && !op.Kind.Derives() && op.Process != directWriter
	if !isPut || op.Outcome != history.OK || op.Size <= largeChunkSize || s.bucket.valueOf(op.Key) == op.Value {
		return false
	}
	changes := func(other *history.Op) bool {
		return other != nil && other.Kind.Writes() && (other.Key == op.Key || other.Source == op.Key)
	}
	mayFollow := func(other *history.Op) bool {
		later := other.Outcome == history.OK && (other.Version > op.Version || other.Return > op.Return)
		return changes(other) && (later || other.Outcome == history.Unknown)
	}
	return !slices.ContainsFunc(s.ops, mayFollow) &&
		!slices.ContainsFunc(s.clients, func(a *actor) bool { return changes(a.busy) })
}

// pieces returns the records that the leader of the namespace's shard has, or false if there is none.
func (s *sim) pieces() ([]*kvdv1.Piece, bool) {
	leader := s.leader(s.queueShard(), nil)
	if leader == nil {
		return nil, false
	}
	return must(leader.boot.core.Pieces(uint32(s.queueShard()))), true
}

// awaitCollection waits until neither a record nor a file of a piece remains.
func (s *sim) awaitCollection() {
	s.await("pieces remain after all keys were deleted", func() bool {
		pieces, ok := s.pieces()
		return ok && len(pieces) == 0 && !slices.ContainsFunc(s.nodes, func(n *node) bool { return len(n.files()) > 0 })
	})
}
