package engine

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/internal/base/machine"
)

const (
	syncMarkFile = "SYNCED"
	// An encoded sync mark is checksum(8) id(8) length(8) hash(8) name(32). Its size divides a disk
	// sector, so a slot of syncMarkFile is never torn.
	syncMarkLen = 64
	syncMarkKey = "watermark" // seeds the checksum, so it is part of the format
)

// A syncMark states that a prefix of an append-only file has been synced. It is created only after
// the sync has returned, so no crash can make it false: a file that contradicts it is corrupt.
type syncMark struct {
	id     uint64 // random per file, so that user data cannot imitate a sync mark
	length uint64
	hash   uint64 // XXH3 hash of the synced part of the file
	name   string // relative to the engine's directory; empty in an unused slot
}

func (m syncMark) encode() []byte {
	b := make([]byte, syncMarkLen)
	binary.LittleEndian.PutUint64(b[8:], m.id)
	binary.LittleEndian.PutUint64(b[16:], m.length)
	binary.LittleEndian.PutUint64(b[24:], m.hash)
	copy(b[32:], m.name)
	putChecksum([]byte(syncMarkKey), b)
	return b
}

// decodeSyncMark decodes the start of b. It returns the zero value if that is not a sync mark.
func decodeSyncMark(b []byte) syncMark {
	le := binary.LittleEndian
	if len(b) < syncMarkLen || le.Uint64(b) != checksum([]byte(syncMarkKey), b[:syncMarkLen]) {
		return syncMark{}
	}
	name := bytes.TrimRight(b[32:syncMarkLen], "\x00")
	return syncMark{le.Uint64(b[8:]), le.Uint64(b[16:]), le.Uint64(b[24:]), string(name)}
}

// latest searches data, the content of m's file, for an embedded sync mark that covers more bytes
// than m. It returns the last such sync mark, or m if there is none.
func (m syncMark) latest(data []byte) syncMark {
	id := binary.LittleEndian.AppendUint64(nil, m.id)
	for i := bytes.LastIndex(data, id); i >= sumLen; i = bytes.LastIndex(data[:i], id) {
		if embedded := decodeSyncMark(data[i-sumLen:]); embedded.length > m.length {
			return embedded
		}
	}
	return m
}

// syncMarkFS distinguishes corruption from a torn write in WAL segments and MANIFESTs. Pebble
// treats a damaged record in these files as the end of the file and silently drops the rest.
//
// After each sync of such a file, syncMarkFS writes a sync mark to the file's slot in
// syncMarkFile. For WAL segments, that write is not synced, so that a commit still costs one sync.
// It survives a process crash but perhaps not a power failure, so each log batch also embeds the
// sync mark of the previous sync.
type syncMarkFS struct {
	vfs.FS
	dir  string
	file vfs.File // open handle of syncMarkFile
	// wal is the sync mark of the last WAL sync.
	wal atomic.Pointer[syncMark]
	// opened is set once Pebble has opened the log and state databases.
	opened atomic.Bool

	mu    sync.Mutex // not held during I/O
	slots []syncMark
}

// openSyncMarks loads the sync marks of the engine in dir. It ignores a damaged sync mark, because
// losing one loses no user data.
func openSyncMarks(f vfs.FS, dir string) (*syncMarkFS, error) {
	w := &syncMarkFS{FS: f, dir: dir}
	w.wal.Store(&syncMark{})
	path := f.PathJoin(dir, syncMarkFile)
	b, err := fsutil.ReadFile(f, path)
	if errors.Is(err, fs.ErrNotExist) {
		err = fsutil.WriteFile(f, path, nil)
	}
	if err == nil {
		w.file, err = f.OpenReadWrite(path, vfs.WriteCategoryUnspecified)
	}
	if err != nil {
		return nil, pathError(path, err)
	}
	for slot := range slices.Chunk(b, syncMarkLen) {
		w.slots = append(w.slots, decodeSyncMark(slot))
	}
	return w, nil
}

func (w *syncMarkFS) Unwrap() vfs.FS { return w.FS }

func (w *syncMarkFS) Close() error { return w.file.Close() }

func (w *syncMarkFS) snapshot() []syncMark {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Clone(w.slots)
}

// verify returns ErrCorrupt if a file does not match its sync mark. If the embedded flag is set,
// verify also uses the sync marks stored inside the files and must not run concurrently with
// writes.
func (w *syncMarkFS) verify(embedded bool) error {
	for slot, m := range w.snapshot() {
		if m.name == "" {
			continue
		}
		path := w.PathJoin(w.dir, m.name)
		data, err := fsutil.ReadFile(w.FS, path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return pathError(path, err)
		}
		if embedded {
			m = m.latest(data)
		}
		switch {
		case w.snapshot()[slot].id != m.id: // the file was deleted or recycled during the read
		case uint64(len(data)) < m.length:
			return corrupt(path, fmt.Errorf("%d bytes were synced, but only %d remain", m.length, len(data)))
		case xxh3.Hash(data[:m.length]) != m.hash:
			return corrupt(path, fmt.Errorf("checksum mismatch in the %d bytes that were synced", m.length))
		}
	}
	return nil
}

// verifyPresent returns ErrCorrupt if the engine has data but no sync mark, because its log could
// then have been truncated unnoticed. The log store records a sync mark before the state store is
// created.
func (w *syncMarkFS) verifyPresent() error {
	_, err := w.Stat(w.PathJoin(w.dir, stateDir))
	if err == nil && !slices.ContainsFunc(w.snapshot(), func(m syncMark) bool { return m.name != "" }) {
		return corrupt(w.PathJoin(w.dir, syncMarkFile), errors.New("the file is missing or has no valid record"))
	}
	return nil
}

// store writes m to the slot in syncMarkFile that belongs to the file m describes, allocating a
// slot if necessary.
func (w *syncMarkFS) store(m syncMark, sync bool) error {
	w.mu.Lock()
	slot := slices.IndexFunc(w.slots, func(s syncMark) bool { return s.name == m.name })
	if slot < 0 {
		slot = slices.Index(w.slots, syncMark{})
	}
	if slot < 0 {
		slot = len(w.slots)
		w.slots = append(w.slots, m)
	}
	w.slots[slot] = m
	w.mu.Unlock()
	return w.write(slot, m, sync)
}

func (w *syncMarkFS) write(slot int, m syncMark, sync bool) error {
	if _, err := w.file.WriteAt(m.encode(), int64(slot*syncMarkLen)); err != nil || !sync {
		return err
	}
	return w.file.SyncData()
}

// forget durably removes the sync marks of the files for which the match function returns true.
func (w *syncMarkFS) forget(match func(path string) bool) error {
	for slot, m := range w.snapshot() {
		if m.name == "" || !match(w.PathJoin(w.dir, m.name)) {
			continue
		}
		if err := w.write(slot, syncMark{}, true); err != nil {
			return err
		}
		w.mu.Lock()
		w.slots[slot] = syncMark{}
		w.mu.Unlock()
	}
	return nil
}

func (w *syncMarkFS) forgetFiles(paths ...string) error {
	return w.forget(func(path string) bool { return slices.Contains(paths, path) })
}

func (w *syncMarkFS) Remove(path string) error {
	if err := w.forgetFiles(path); err != nil {
		return err
	}
	return w.FS.Remove(path)
}

func (w *syncMarkFS) Create(path string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if err := w.forgetFiles(path); err != nil {
		return nil, err
	}
	f, err := w.FS.Create(path, c)
	return w.track(path, f), err
}

func (w *syncMarkFS) ReuseForWrite(from, to string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if err := w.forgetFiles(from, to); err != nil {
		return nil, err
	}
	f, err := w.FS.ReuseForWrite(from, to, c)
	return w.track(to, f), err
}

// track wraps f so that its syncs are recorded, if it is a WAL segment or a MANIFEST.
func (w *syncMarkFS) track(path string, f vfs.File) vfs.File {
	parent := w.PathBase(w.PathDir(path))
	name := w.PathBase(path)
	switch {
	case f != nil && isWAL(name) && parent == walDir:
		name = w.PathJoin(logDir, walDir, name)
	case f != nil && strings.HasPrefix(name, "MANIFEST-"):
		name = w.PathJoin(parent, name)
	default:
		return f
	}
	return &trackedFile{File: f, w: w, path: path, hash: xxh3.New(), mark: syncMark{id: rand.Uint64(), name: name}}
}

// trackedFile records a sync mark after each sync. Pebble uses it from one goroutine at a time.
type trackedFile struct {
	vfs.File
	w       *syncMarkFS
	path    string
	hash    *xxh3.Hasher
	written uint64
	mark    syncMark
	failed  bool // a write or sync failed, so the content after the sync mark is unknown
}

func (f *trackedFile) Write(p []byte) (int, error) {
	_, _ = f.hash.Write(p) // hash first, because File.Write may modify p
	f.written += uint64(len(p))
	n, err := f.File.Write(p)
	// pebble.Open never returns after a failed MANIFEST write, so wait for space or memory instead.
	// Unlike a sync, a write is safe to retry.
	for err != nil && (vfs.IsNoSpaceError(err) || machine.IsShortage(err)) && !f.w.opened.Load() {
		time.Sleep(tableBackoff)
		var more int
		more, err = f.File.Write(p[n:])
		n += more
	}
	f.failed = f.failed || err != nil
	return n, err
}

func (f *trackedFile) Sync() error     { return f.synced(f.File.Sync()) }
func (f *trackedFile) SyncData() error { return f.synced(f.File.SyncData()) }

func (f *trackedFile) synced(err error) error {
	f.failed = f.failed || err != nil
	if f.failed || f.written == f.mark.length {
		return err
	}
	first := f.mark.length == 0
	wal := isWAL(f.path)
	if first {
		// Make the file's directory entry durable first. Otherwise a crash could leave a sync mark
		// without its file, which would look like corruption.
		if err := fsutil.SyncDir(f.w.FS, f.w.PathDir(f.path)); err != nil {
			return err
		}
	}
	f.mark.length = f.written
	f.mark.hash = f.hash.Sum64()
	if wal {
		f.w.wal.Store(new(f.mark))
	}
	// Sync every MANIFEST sync mark, but only the first sync mark of a WAL segment. Recovery uses
	// its ID to find the later sync marks, which are embedded in the segment.
	return f.w.store(f.mark, first || !wal)
}
