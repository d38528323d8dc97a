package fsm

import (
	"encoding/binary"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
)

// auxTermEnd is the kind of the auxiliary records that map each past Raft term to the index of its
// last entry. They let replicas compare their histories after the Raft log has been truncated.
// Every Raft group stores them, so no Applier may use this kind for its own records.
const auxTermEnd = 0xf0

// recordTermEnd records the last index of the previous Raft term if batch b applies the first
// entries of a new term. old and next are the applied state before and after b. Raft never puts
// entries of different terms in one batch, so all replicas write the same records.
func recordTermEnd(b *engine.Batch, old, next engine.Meta) error {
	if next.AppliedTerm == old.AppliedTerm {
		return nil
	}
	return b.PutAux(auxTermEnd, binary.BigEndian.AppendUint64(nil, old.AppliedTerm),
		binary.BigEndian.AppendUint64(nil, old.Applied))
}

// TermEnds returns the last entry of each of the latest terms before the snapshot's own, oldest
// first. See raft.Group.CheckSnapshot.
func TermEnds(snap *engine.Snapshot, limit int) (ends []*kvdv1.EntryID, err error) {
	err = snap.Aux(auxTermEnd, func(term, index []byte) (bool, error) {
		if len(term) != 8 || len(index) != 8 {
			return false, fmt.Errorf("%w: malformed record of the end of term %x", engine.ErrCorrupt, term)
		}
		ends = append(ends, &kvdv1.EntryID{Index: binary.BigEndian.Uint64(index), Term: binary.BigEndian.Uint64(term)})
		return true, nil
	})
	return ends[max(len(ends)-limit, 0):], err
}
