package engine

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/storage/vlog"
)

// savepointFile records the durable part of an incoming snapshot. It is replaced atomically.
const savepointFile = "SAVEPOINT"

// savepoint is the content of savepointFile, stored as JSON after a checksum.
type savepoint struct {
	Group       uint64
	Tables      []int64 // size of each table file, in order
	Last        []byte  // last raw key added
	Keys, Bytes uint64
	Refs        vlog.Refs `json:",omitempty"`
	Meta        []byte    `json:",omitempty"`
	Note        []byte    `json:",omitempty"`
}

// Save makes the pairs added so far durable, along with an opaque note. With
// Config.KeepIncoming, the snapshot transfer can resume from here after a restart. Each call ends
// the current SSTable, so frequent calls produce small files.
func (s *Incoming) Save(note []byte) error {
	if s.finished || s.done {
		return errors.New("engine: incoming snapshot: Save called after Finish")
	}
	if err := s.closeFiles(); err != nil {
		return err
	}
	c := savepoint{Group: s.group, Last: s.last, Keys: s.keys, Bytes: s.bytes, Refs: s.refs, Note: note}
	f := s.e.fs
	for _, path := range s.tables {
		info, err := f.Stat(path)
		if err != nil {
			return pathError(path, err)
		}
		c.Tables = append(c.Tables, info.Size())
	}
	if s.meta != nil {
		var err error
		if c.Meta, err = encodeMeta(s.metaKey(), *s.meta); err != nil {
			return err
		}
	}
	b, err := json.Marshal(c)
	if err != nil {
		return fmt.Errorf("engine: encoding a savepoint: %w", err)
	}
	b = append(make([]byte, sumLen), b...)
	putChecksum([]byte(savepointFile), b)
	path := f.PathJoin(s.dir, savepointFile)
	// A crash may preserve the savepoint but lose the directory entry of a table that it lists.
	// That is safe, because Open then discards the incoming snapshot.
	if err := fsutil.WriteFile(f, path, b); err != nil {
		return pathError(path, err)
	}
	s.unsaved, s.note = 0, note
	return nil
}

func (s *Incoming) metaKey() []byte { return appendGroup(nil, s.group, stateMeta) }

// Unsaved returns the number of bytes added since the last savepoint.
func (s *Incoming) Unsaved() int { return s.unsaved }

// Group returns the ID of the group whose snapshot is being received.
func (s *Incoming) Group() uint64 { return s.group }

// Note returns the opaque data that was passed to the last call to Save.
func (s *Incoming) Note() []byte { return s.note }

// Last returns the last key passed to Add, or nil.
func (s *Incoming) Last() []byte {
	if s.last == nil {
		return nil
	}
	return s.last[groupLen:]
}

// Suspend closes the partially received snapshot but keeps its files, so that the next Open can
// recover it up to the last savepoint.
func (s *Incoming) Suspend() error {
	if s.done {
		return nil
	}
	s.done = true
	return s.closeFiles()
}

// RecoveredIncoming returns the partially received snapshots that Open recovered; later calls
// return nil. The caller must resume or abort each one.
func (e *Engine) RecoveredIncoming() []*Incoming {
	e.mu.Lock()
	defer e.mu.Unlock()
	kept := e.mu.recovered
	e.mu.recovered = nil
	return kept
}

// findIncoming recovers the partially received snapshots left by a previous process. It deletes
// those that are incomplete or damaged; the leader will send them again.
func (e *Engine) findIncoming() error {
	root := e.fs.PathJoin(e.cfg.Dir, incomingDir)
	removed := func(path string) error {
		if err := e.fs.RemoveAll(path); err != nil {
			return fmt.Errorf("engine: removing old snapshot directories: %w", err)
		}
		return nil
	}
	if !e.cfg.KeepIncoming {
		return removed(root)
	}
	names, err := e.fs.List(root)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return pathError(root, err)
	}
	for _, name := range names {
		dir := e.fs.PathJoin(root, name)
		// The directory's name ends in a sequence number. New snapshot directories must get higher
		// numbers, even if this one is deleted below.
		_, after, _ := strings.Cut(name, "-")
		if n, err := strconv.ParseUint(after, 10, 64); err == nil {
			e.mu.nextIncoming = max(e.mu.nextIncoming, n)
		}
		s, err := e.reopenIncoming(dir)
		if errors.Is(err, ErrCorrupt) || errors.Is(err, vlog.ErrCorrupt) || fsutil.IsDamage(err) {
			e.cfg.Logger.Info("engine: discarding partial snapshot that cannot be resumed", "dir", dir, "err", err)
			if err := removed(dir); err != nil {
				return err
			}
			continue
		}
		if err != nil {
			return pathError(dir, err)
		}
		e.mu.recovered = append(e.mu.recovered, s)
	}
	return nil
}

func (e *Engine) reopenIncoming(dir string) (*Incoming, error) {
	c, err := readSavepoint(e.fs, e.fs.PathJoin(dir, savepointFile))
	if err != nil {
		return nil, err
	}
	s := &Incoming{e: e, group: c.Group, dir: dir, last: c.Last, keys: c.Keys, bytes: c.Bytes, note: c.Note}
	if c.Meta != nil {
		m, err := decodeMeta(s.metaKey(), c.Meta)
		if err != nil {
			return nil, corrupt(dir, err)
		}
		s.meta = &m
	}
	for i, size := range c.Tables {
		path := s.tablePath(i)
		info, err := e.fs.Stat(path)
		if err != nil {
			return nil, err
		}
		if info.Size() != size {
			return nil, corrupt(path, fmt.Errorf("the table has %d bytes, but the savepoint expects %d", info.Size(), size))
		}
		s.tables = append(s.tables, path)
	}
	// Tables written after the savepoint are overwritten when the transfer resumes.
	s.payloads = e.values.NewWriter()
	s.refs = c.Refs
	return s, e.values.Retain(s.refs)
}

func (s *Incoming) tablePath(i int) string { return s.e.fs.PathJoin(s.dir, fmt.Sprintf("%06d.sst", i)) }

func readSavepoint(f vfs.FS, path string) (c savepoint, err error) {
	b, err := fsutil.ReadFile(f, path)
	if err != nil {
		return c, err
	}
	p, err := verifyChecksum([]byte(savepointFile), b)
	if err == nil {
		err = json.Unmarshal(p, &c)
	}
	if err != nil {
		return c, corrupt(path, err)
	}
	return c, nil
}
