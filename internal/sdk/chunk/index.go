package chunk

import (
	"context"
	"slices"

	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// An index is a table in a node's memory that lists chunks: those of one shard, or all cached ones.
type index struct {
	shard uint32
	table *layout.Table // nil if there is none to read

	// The table of a shard can move. These fields are not set for the table of cached chunks.
	info   *session.ReplicaInfo
	record []byte // receives the shard's control record
}

// maxLookups is how often a part is looked up in a node's memory before the node is asked.
const maxLookups = 4

// readResident reads the parts that are in a node's memory.
func (r *Reader) readResident(ctx context.Context, s *session.Session, parts []*part) {
	for i := 0; i < maxLookups && len(parts) > 0; i++ {
		parts = r.lookUpAndRead(ctx, s, parts)
	}
}

// lookUpAndRead makes one attempt at the parts. It returns those that need another: the late ones,
// and those whose index table has turned out to be outdated.
//
// Each shard's control record is read together with the buckets. If its layout generation is still
// that of the table, the node does not reuse any address found there within session.AddressTTL.
func (r *Reader) lookUpAndRead(ctx context.Context, s *session.Session, parts []*part) (again []*part) {
	a := r.newAttempt(s)
	defer a.Release()
	indexes := make([]index, 0, 1)
	for _, p := range parts {
		i := slices.IndexFunc(indexes, func(x index) bool { return x.shard == p.shard })
		if i < 0 {
			i = len(indexes)
			indexes = append(indexes, a.openIndex(ctx, p.shard))
		}
		p.table = indexes[i].table
	}
	found := a.locate(ctx, parts)
	if a.Failed() {
		return nil
	}
	for _, x := range indexes {
		if x.info == nil || r.checkRecord(s, x) {
			continue
		}
		found = slices.DeleteFunc(found, func(p *part) bool { return p.shard == x.shard })
		for _, p := range parts {
			if p.shard == x.shard {
				again = append(again, p)
			}
		}
	}
	a.read(ctx, found)
	return appendLate(again, found)
}

func appendLate(list, parts []*part) []*part {
	for _, p := range parts {
		if p.late != nil {
			list = append(list, p)
		}
	}
	return list
}

// openIndex returns the index that lists the chunks of a shard, and adds the READ of its control
// record to the attempt.
func (a attempt) openIndex(ctx context.Context, shard uint32) index {
	s := a.Session
	x := index{shard: shard}
	if shard == layout.LocalShard {
		if table := s.ChunkTable.Load(); table.GetBuckets() > 0 {
			x.table = new(session.DecodeTable(table))
		}
		return x
	}
	if !a.reader.leads(s, shard) {
		return x
	}
	info := a.reader.currentTable(ctx, s, shard)
	if slot, ok := s.SlotOn(shard); ok && info != nil {
		x.info = info
		x.table = &info.Table
		x.record = a.Add(layout.Place{Offset: uint64(slot) * layout.RecordSize}, layout.RecordSize)
		a.reader.count.recordReads.Add(1)
	}
	return x
}

// currentTable returns the route that names the index table of the replica behind s, or nil if the
// table is not known. It first asks the node if the table is missing or known to be outdated.
func (r *Reader) currentTable(ctx context.Context, s *session.Session, shard uint32) *session.ReplicaInfo {
	replica := s.Replica(shard)
	current := func() *session.ReplicaInfo {
		info := replica.Info()
		if info == nil || info.Table.ID == 0 || info.TableGen != replica.Gen() {
			return nil
		}
		return info
	}
	if info := current(); info != nil {
		return info
	}
	ctx, cancel := context.WithTimeout(ctx, session.AttemptTimeout)
	defer cancel()
	s.RefreshTable(ctx, r.cluster.Namespace().Shard(shard))
	return current()
}

// checkRecord reports whether the control record shows that the index's table is current.
func (r *Reader) checkRecord(s *session.Session, x index) bool {
	shard := x.shard
	rec, _ := layout.DecodeRecord(x.record)
	identified := s.Identifies(&rec, shard) && rec.Term != layout.RetiredTerm
	if !identified || rec.ServedTerm == 0 { // another node loads the shard's chunks from now on
		sh := r.cluster.Namespace().Shard(shard)
		r.cluster.Routes.RefreshAsync(sh, sh.Route())
	}
	if identified {
		s.Replica(shard).Observe(&rec, 0)
	}
	return identified && rec.LayoutGen == x.info.TableGen
}
