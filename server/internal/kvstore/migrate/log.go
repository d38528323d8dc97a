package migrate

import (
	"bytes"
	"cmp"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/engine"
)

// pageBytes bounds the log entries that are in memory at a time.
const pageBytes = 4 << 20

// changeLog durably applies s.command to every entry in the log of a group.
func (s step) changeLog(e *engine.Engine, group uint64) error {
	if s.command == nil {
		return nil
	}
	log, err := e.OpenLog(group)
	if err != nil {
		return err
	}
	for next := log.Truncated + 1; next <= log.Last; {
		page, err := e.LogEntries(group, next, log.Last+1, pageBytes)
		if isDamage(err) {
			// A recovery uses the entries up to the damaged one, so those have to be migrated.
			page, err = e.LogEntries(group, next, next+1, pageBytes)
		}
		if err != nil {
			return err
		}
		if err := s.changeEntries(e, group, page); err != nil {
			return err
		}
		next += uint64(len(page))
	}
	return nil
}

func (s step) changeEntries(e *engine.Engine, group uint64, entries []*raftpb.Entry) error {
	b := e.NewLogBatch()
	defer b.Discard()
	for _, entry := range entries {
		data := raft.ProposalData(entry)
		cmd := &kvdv1.Command{}
		if err := proto.Unmarshal(data, cmd); err != nil {
			return cmp.Or(b.Commit(true), fmt.Errorf("%w: decode entry %d: %w", engine.ErrCorrupt, entry.GetIndex(), err))
		}
		if !s.command(cmd) {
			continue
		}
		header := bytes.Clone(entry.GetData()[:len(entry.GetData())-len(data)])
		changed, err := proto.MarshalOptions{Deterministic: true}.MarshalAppend(header, cmd)
		if err != nil {
			return err
		}
		err = b.Replace(group, &raftpb.Entry{Index: entry.Index, Term: entry.Term, Type: entry.Type, Data: changed})
		if err != nil {
			return err
		}
	}
	return b.Commit(true)
}
