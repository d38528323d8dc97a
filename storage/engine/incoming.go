package engine

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/objstorage/objstorageprovider"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/storage/vlog"
)

// Incoming writes an incoming snapshot to tables outside the store, using bounded memory. It is not
// safe for concurrent use.
//
// Install ingests the tables and excises the group's old data in one synced MANIFEST edit. A batch
// would not be durable, because the state store has no WAL.
type Incoming struct {
	e     *Engine
	group uint64
	dir   string

	w       opaque // *sstable.Writer
	wBytes  int
	unsaved int // bytes added since the last savepoint
	tables  []string
	last    []byte // last encoded key added; used to check that keys arrive in order

	payloads *vlog.Writer
	refs     vlog.Refs // value log references; Install transfers them to the group's state

	meta        *Meta
	keys, bytes uint64

	finished, done bool

	note []byte // opaque data that the caller passed to the last Save
}

// NewIncoming starts receiving a snapshot into temporary files. The caller must call Install, Abort
// or Suspend. A crash before Install leaves the group's state unchanged.
func (e *Engine) NewIncoming(group uint64) (*Incoming, error) {
	if err := e.writable(); err != nil {
		return nil, err
	}
	e.mu.Lock()
	e.mu.nextIncoming++
	n := e.mu.nextIncoming
	e.mu.Unlock()
	dir := e.fs.PathJoin(e.cfg.Dir, incomingDir, fmt.Sprintf("%d-%d", group, n))
	// The directory must be durable before a savepoint relies on it.
	if err := makeDir(e.fs, dir); err != nil {
		return nil, err
	}
	return &Incoming{e: e, group: group, dir: dir, payloads: e.values.NewWriter()}, nil
}

// Add copies the next pair from Snapshot.Items. It returns ErrCorrupt if the pair is out of order
// or its checksum does not match.
func (s *Incoming) Add(key, value []byte) error {
	if s.finished || s.done {
		return errors.New("engine: incoming snapshot: Add called after Finish")
	}
	if len(key) == 0 {
		return corrupt("received snapshot", errors.New("empty key"))
	}
	raw := append(appendGroup(make([]byte, 0, groupLen+len(key)), s.group, key[0]), key[1:]...)
	if s.last != nil && bytes.Compare(raw, s.last) <= 0 {
		return corrupt("received snapshot",
			fmt.Errorf("keys out of order: %s after %s", describeKey(raw), describeKey(s.last)))
	}
	if err := verifyPair(raw, value); err != nil {
		return err
	}
	s.last = raw
	switch raw[groupLen] {
	case stateMeta:
		m, err := decodeMeta(raw, value)
		if err != nil {
			return corrupt(describeKey(raw), err)
		}
		s.meta = &m
	case stateKV:
		s.keys++
		headerLen := valueHeaderLen(value)
		data := value[headerLen:]
		s.bytes += uint64(len(raw) - kvPrefixLen + len(data))
		if len(data) >= s.e.cfg.MinPayloadBytes {
			p, err := s.payloads.Append(data)
			if err != nil {
				return pathError(s.e.valuesPath(), err)
			}
			s.refs.Add(p)
			s.unsaved += len(data)
			value = pointerRecord(raw, value[:headerLen], p)
		}
	}
	return s.write(raw, value)
}

func (s *Incoming) write(raw, value []byte) error {
	if s.w == nil {
		path := s.tablePath(len(s.tables))
		f, err := s.e.fs.Create(path, "kvd-incoming")
		if err != nil {
			return pathError(path, err)
		}
		s.tables = append(s.tables, path)
		// Sync incrementally. One large sync at the end would delay the Raft log's syncs, which
		// client writes wait for.
		f = vfs.NewSyncingFile(f, vfs.SyncingFileOptions{BytesPerSync: incomingBytesPerSync})
		// The LSM level (6) only selects the table's compression and filter settings.
		o := stateOptions(s.e, s.e.fs).MakeWriterOptions(6, asDB(s.e.state).TableFormat())
		s.w = sstable.NewWriter(objstorageprovider.NewFileWritable(f), o)
		s.wBytes = 0
	}
	if err := asTableWriter(s.w).Set(raw, value); err != nil {
		return pathError(s.dir, err)
	}
	s.unsaved += len(raw) + len(value)
	s.wBytes += len(raw) + len(value)
	if s.wBytes >= incomingTableBytes {
		return s.closeTable()
	}
	return nil
}

// closeTable finishes and syncs the current table.
func (s *Incoming) closeTable() error {
	if s.w == nil {
		return nil
	}
	err := asTableWriter(s.w).Close()
	s.w = nil
	if err != nil {
		return pathError(s.dir, err)
	}
	return nil
}

// closeFiles makes everything added so far durable.
func (s *Incoming) closeFiles() error {
	return errors.Join(pathError(s.e.valuesPath(), s.payloads.CloseSegment()), s.closeTable())
}

// Finish marks the snapshot complete. It returns ErrCorrupt if the metadata is missing or does not
// match the data.
func (s *Incoming) Finish() error {
	if s.finished || s.done {
		return errors.New("engine: cannot finish an incoming snapshot that is already finished or closed")
	}
	if err := s.closeFiles(); err != nil {
		return err
	}
	what := fmt.Sprintf("received snapshot of group %d", s.group)
	if s.meta == nil {
		return corrupt(what, errors.New("metadata record is missing"))
	}
	if s.meta.Keys != s.keys || s.meta.Bytes != s.bytes {
		return corrupt(what, fmt.Errorf("received %d keys (%d bytes), but the metadata records %d keys (%d bytes)",
			s.keys, s.bytes, s.meta.Keys, s.meta.Bytes))
	}
	s.finished = true
	return nil
}

// Meta returns the snapshot's metadata, which is zero before Finish.
func (s *Incoming) Meta() Meta {
	if !s.finished {
		return Meta{}
	}
	return *s.meta
}

// Install atomically and durably replaces the group's state and returns the new Meta. The group
// must have no open batch. Afterwards, the caller must reset the log to Meta.Applied and
// Meta.AppliedTerm.
func (s *Incoming) Install() (Meta, error) {
	if !s.finished || s.done {
		return Meta{}, errors.New("engine: incoming snapshot: Install called without Finish")
	}
	if err := s.e.writable(); err != nil {
		return Meta{}, err
	}
	// Flush first. Otherwise the ingestion would flush overlapping memtables while blocking all
	// commits.
	if err := s.e.flushState(); err != nil {
		return Meta{}, err
	}
	g := s.e.groupState(s.group)
	g.writeMu.Lock()
	defer g.writeMu.Unlock()
	if err := s.e.Group(s.group).drain(); err != nil {
		return Meta{}, err
	}
	old := s.e.groupRefs(s.group)
	lower, upper := groupBounds(s.group)
	if err := s.e.ingest(s.tables, lower, upper); err != nil {
		return Meta{}, err
	}
	g.set(*s.meta)
	s.refs = nil
	s.e.values.Release(old)
	return *s.meta, s.Abort()
}

func (e *Engine) ingest(tables []string, lower, upper []byte) (err error) {
	span := pebble.KeyRange{Start: lower, End: upper}
	defer func() {
		if r := recover(); r != nil {
			e.fail(fmt.Errorf("engine: snapshot ingestion failed: %v", r))
			err = e.failure()
		}
	}()
	if _, err := asDB(e.state).IngestAndExcise(context.Background(), tables, nil, nil, span); err != nil {
		return errors.Join(e.failure(), storeError("state: ingesting a snapshot", err))
	}
	return e.failure()
}

// Destroy durably deletes the group's state, including its Meta. The group must have no open Batch,
// Snapshot or Incoming.
func (g *Group) Destroy() error {
	if err := g.e.writable(); err != nil {
		return err
	}
	g.state.writeMu.Lock()
	defer g.state.writeMu.Unlock()
	if err := g.drain(); err != nil {
		return err
	}
	old := g.e.groupRefs(g.id)
	lower, upper := groupBounds(g.id)
	b := asDB(g.e.state).NewBatch()
	if err := b.DeleteRange(lower, upper, nil); err != nil {
		return errors.Join(storeError("state", err), b.Close())
	}
	if err := commit(g.e, b, pebble.NoSync); err != nil {
		return err
	}
	g.e.values.Release(old)
	// Without a WAL, only a flush of the state store makes the deletion durable.
	if err := g.e.flushState(); err != nil {
		return err
	}
	g.state.set(Meta{})
	return nil
}

// Abort deletes the incoming files. It is idempotent and may be called after Install.
func (s *Incoming) Abort() error {
	if s.done {
		return nil
	}
	s.done = true
	err := s.closeFiles()
	s.e.values.Release(s.refs)
	// Remove the savepoint first, so that a partly deleted snapshot is never resumed.
	if rerr := s.e.fs.Remove(s.e.fs.PathJoin(s.dir, savepointFile)); rerr != nil && !errors.Is(rerr, fs.ErrNotExist) {
		err = errors.Join(err, pathError(s.dir, rerr))
	}
	if rerr := s.e.fs.RemoveAll(s.dir); rerr != nil {
		err = errors.Join(err, pathError(s.dir, rerr))
	}
	return err
}
