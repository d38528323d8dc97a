package engine

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// LogState describes a group's stored log. It mirrors raft.LogState.
type LogState struct {
	Hard          *raftpb.HardState // nil if never written
	Truncated     uint64
	TruncatedTerm uint64
	Last          uint64 // the log holds the entries in (Truncated, Last]
}

// logGroup caches the state of a group's log as of the last committed batch.
type logGroup struct {
	id uint64
	mu struct {
		sync.RWMutex
		loaded bool
		LogState
		tail tail
		// payloads lists the entries whose data is in the value log. Each holds a reference that
		// keeps its segment from being deleted.
		payloads entryPayloads
		// Pebble makes a batch visible before syncing it, but LogState is updated only after the
		// sync. In between, LogState may list entries that are already deleted. A reader that
		// misses an entry uses these two fields to distinguish that case from corruption; see
		// changedSince.
		removing chan struct{} // set while a commit deletes entries; closed when the commit ends
		version  uint64        // incremented when LogState changes
	}
}

func (e *Engine) logGroup(group uint64) *logGroup {
	e.mu.Lock()
	defer e.mu.Unlock()
	g := e.mu.logs[group]
	if g == nil {
		g = &logGroup{id: group}
		g.mu.tail.total = &e.logCached
		g.mu.tail.budget = e.cfg.LogCacheBytes
		e.mu.logs[group] = g
	}
	return g
}

func (e *Engine) logGroups() []*logGroup {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Collect(maps.Values(e.mu.logs))
}

// loadedLogGroup returns the group's cached log state, loading it on first use.
func (e *Engine) loadedLogGroup(group uint64) (*logGroup, error) {
	if err := e.usable(); err != nil {
		return nil, err
	}
	g := e.logGroup(group)
	g.mu.RLock()
	loaded := g.mu.loaded
	g.mu.RUnlock()
	if loaded {
		return g, nil
	}
	st, err := e.readLogState(group)
	if err != nil {
		return nil, err
	}
	m, err := e.Group(group).Meta()
	if err != nil {
		return nil, err
	}
	if m.Applied > 0 && m.Applied < st.Truncated {
		return nil, corrupt(fmt.Sprintf("group %d", group),
			fmt.Errorf("state lost durable data: applied index is %d, but the log starts at %d", m.Applied, st.Truncated+1))
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	// Another goroutine may have loaded and updated the state meanwhile.
	if !g.mu.loaded {
		g.mu.loaded, g.mu.LogState = true, st
	}
	return g, nil
}

// OpenLog returns the state of a group's log, which is zero for a new group. It returns ErrCorrupt
// if there is a gap before the first entry, or if a non-empty state is behind the truncated index.
// See the package documentation for the recovery steps that must follow.
//
// Some data loss is detectable only by the caller: an applied index without a hard state, or a
// truncated log with an empty state. Such a replica may have forgotten a vote and must be rebuilt
// under a new ID.
func (e *Engine) OpenLog(group uint64) (LogState, error) {
	g, err := e.loadedLogGroup(group)
	if err != nil {
		return LogState{}, err
	}
	g.mu.RLock()
	defer g.mu.RUnlock()
	st := g.mu.LogState
	if st.Hard != nil {
		st.Hard = proto.Clone(st.Hard).(*raftpb.HardState)
	}
	return st, nil
}

// readLogState reads from a Pebble snapshot, so that the truncation marker and the entries are
// consistent even if the log is truncated concurrently.
func (e *Engine) readLogState(group uint64) (st LogState, err error) {
	snap := asDB(e.log).NewSnapshot()
	defer func() { err = cmp.Or(err, snap.Close()) }()
	key := appendGroup(nil, group, logHard)
	err = readRecord(snap, key, func(p []byte) error {
		st.Hard = &raftpb.HardState{}
		return proto.Unmarshal(p, st.Hard)
	})
	if err != nil {
		return LogState{}, logError(group, "hard state", err)
	}
	key = appendGroup(key[:0], group, logTrunc)
	err = readRecord(snap, key, func(p []byte) error {
		if len(p) != 16 {
			return fmt.Errorf("log truncation record has %d bytes, want 16", len(p))
		}
		st.Truncated = binary.LittleEndian.Uint64(p)
		st.TruncatedTerm = binary.LittleEndian.Uint64(p[8:])
		return nil
	})
	if err != nil {
		return LogState{}, logError(group, "truncation marker", err)
	}
	first, last, err := logEnds(snap, group)
	if err != nil {
		return LogState{}, logError(group, "entries", err)
	}
	st.Last = max(st.Truncated, last)
	if last != 0 && (first != st.Truncated+1 || last < first) {
		return LogState{}, corrupt(fmt.Sprintf("log of group %d", group),
			fmt.Errorf("entries %d to %d do not follow the truncated index %d", first, last, st.Truncated))
	}
	return st, nil
}

// logEnds returns the indexes of the first and the last entry on disk, or zeros if the log is
// empty.
func logEnds(r pebble.Reader, group uint64) (first, last uint64, err error) {
	it, err := r.NewIter(&pebble.IterOptions{
		LowerBound: appendGroup(nil, group, logEntry),
		UpperBound: appendGroup(nil, group, logEntry+1),
	})
	if err != nil {
		return 0, 0, err
	}
	if it.First() {
		first = binary.BigEndian.Uint64(it.Key()[groupLen+1:])
	}
	// Check the iterator's error now, because the call to Last clears it.
	err = it.Error()
	if err == nil && it.Last() {
		last = binary.BigEndian.Uint64(it.Key()[groupLen+1:])
	}
	return first, last, cmp.Or(err, it.Error(), it.Close())
}

// errDecode distinguishes a decoding error from a Pebble error.
type errDecode struct{ err error }

func (e errDecode) Error() string { return e.err.Error() }

// readRecord looks up a key and, if it exists, verifies the value's checksum and passes the value
// to f.
func readRecord(r pebble.Reader, key []byte, f func(p []byte) error) error {
	b, closer, err := r.Get(key)
	if errors.Is(err, pebble.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	p, derr := verifyChecksum(key, b)
	if derr == nil {
		derr = f(p)
	}
	if err := closer.Close(); err != nil {
		return err
	}
	if derr != nil {
		return errDecode{derr}
	}
	return nil
}

func logError(group uint64, what string, err error) error {
	what = fmt.Sprintf("log of group %d, %s", group, what)
	var d errDecode
	if errors.As(err, &d) {
		return corrupt(what, d.err)
	}
	return storeError(what, err)
}

// LogEntries returns the available entries in [lo, hi), limited to about maxBytes but at least one.
// It returns ErrCompacted or ErrUnavailable if lo is outside the log. The entries are shared with
// the cache and must not be modified.
func (e *Engine) LogEntries(group, lo, hi, maxBytes uint64) ([]*raftpb.Entry, error) {
	g, err := e.loadedLogGroup(group)
	if err != nil {
		return nil, err
	}
	if lo >= hi {
		return nil, nil
	}
	for {
		g.mu.RLock()
		truncated := g.mu.Truncated
		last := g.mu.Last
		version := g.mu.version
		cached := g.mu.tail.slice(lo, hi, maxBytes)
		g.mu.RUnlock()
		switch {
		case lo <= truncated:
			return nil, fmt.Errorf("%w: group %d index %d, the log starts at %d", ErrCompacted, group, lo, truncated+1)
		case lo > last:
			return nil, fmt.Errorf("%w: group %d index %d, the log ends at %d", ErrUnavailable, group, lo, last)
		case cached != nil:
			return cached, nil
		}
		entries, err := e.readEntries(group, lo, min(hi, last+1), maxBytes)
		if err != nil || len(entries) > 0 {
			return entries, err
		}
		if !g.changedSince(version) {
			return nil, cmp.Or(e.failure(), corrupt(fmt.Sprintf("log of group %d", group),
				fmt.Errorf("entry %d is missing, although the log should hold entries (%d, %d]", lo, truncated, last)))
		}
	}
}

// changedSince waits for any commit that is deleting entries and reports whether the log has
// changed since it had the given version.
func (g *logGroup) changedSince(version uint64) bool {
	g.mu.RLock()
	removing := g.mu.removing
	g.mu.RUnlock()
	if removing != nil {
		<-removing
	}
	g.mu.RLock()
	defer g.mu.RUnlock()
	return g.mu.version != version
}

// readEntries reads consecutive entries from disk, starting at lo. It returns none if lo is
// missing.
func (e *Engine) readEntries(group, lo, hi, maxBytes uint64) (entries []*raftpb.Entry, err error) {
	defer e.values.Hold().Release()
	it, err := asDB(e.log).NewIter(&pebble.IterOptions{
		LowerBound: appendEntryKey(nil, group, lo),
		UpperBound: appendEntryKey(nil, group, hi),
	})
	if err != nil {
		return nil, storeError("log", err)
	}
	defer func() {
		if cerr := cmp.Or(it.Error(), it.Close()); cerr != nil && err == nil {
			entries = nil
			err = logError(group, "entries", cerr)
		}
	}()
	size := uint64(0)
	for ok := it.First(); ok; ok = it.Next() {
		b, err := it.ValueAndErr()
		if err != nil {
			return nil, logError(group, "entries", err)
		}
		size += uint64(len(b)) + uint64(recordPointer(it.Key(), b, entryHeaderLen).Length)
		if len(entries) > 0 && size > maxBytes {
			break
		}
		entry, err := e.loadEntry(it.Key(), b)
		if err != nil {
			return nil, err
		}
		if entry.GetIndex() != lo+uint64(len(entries)) {
			break
		}
		entries = append(entries, entry)
	}
	return entries, nil
}

// loadEntry decodes a stored log entry, reading its data from the value log if necessary. The
// result does not alias b.
func (e *Engine) loadEntry(key, b []byte) (*raftpb.Entry, error) {
	group := binary.BigEndian.Uint64(key)
	if p, ok := decodeEntryPayload(key, b); ok {
		data, err := e.values.Read(nil, p.ptr)
		if err != nil {
			return nil, e.payloadError(fmt.Sprintf("log of group %d, entry %d", group, p.index), err)
		}
		return &raftpb.Entry{Index: new(p.index), Term: new(p.term), Type: raftpb.EntryNormal.Enum(), Data: data}, nil
	}
	entry, err := decodeEntry(key, b)
	if err != nil {
		return nil, corrupt(fmt.Sprintf("log of group %d, key %x", group, key), err)
	}
	return entry, nil
}

// LogTerm returns the term at an index in [Truncated, Last]. For other indexes it returns
// ErrCompacted or ErrUnavailable.
func (e *Engine) LogTerm(group, index uint64) (uint64, error) {
	g, err := e.loadedLogGroup(group)
	if err != nil {
		return 0, err
	}
	g.mu.RLock()
	st := g.mu.LogState
	term, ok := g.mu.tail.term(index)
	if i, found := g.mu.payloads.search(index); found {
		term, ok = g.mu.payloads[i].term, true
	}
	g.mu.RUnlock()
	switch {
	case index == st.Truncated:
		return st.TruncatedTerm, nil
	case ok:
		return term, nil
	}
	entries, err := e.LogEntries(group, index, index+1, 0)
	if err != nil {
		return 0, err
	}
	return entries[0].GetTerm(), nil
}
