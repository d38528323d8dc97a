package readthrough

import (
	"encoding/binary"
	"errors"
	"io"
	"io/fs"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	stampsFile = "stamps"
	// stampRecordSize is the size of a stampKey and its stamp in that file.
	stampRecordSize = 12
	// bytesPerStamp is the most memory that an entry of a stampTable takes.
	bytesPerStamp = 40
)

// A stampKey is the start of the layout.ValueID of one version of a file.
type stampKey [8]byte

type stampEntry struct {
	stamp uint32
	// checkedBy is the serial number of the last store that has found the stamp current. It is not saved.
	checkedBy uint32
}

// A stampTable has the stamp of each file whose chunks this node may have cached; see revalidate.go.
// It is safe for concurrent use. The nil table stays empty.
//
// Losing or damaging an entry only turns the file's chunks into misses. So a full table forgets an
// entry at random, and its file is a log without checksums that is never synced.
type stampTable struct {
	fs    vfs.FS
	path  string
	limit int

	mu      sync.RWMutex
	stamps  map[stampKey]stampEntry
	unsaved []byte // records

	saving  sync.Mutex
	file    vfs.File // nil until the first save, and after an error
	records int      // in file
}

// openStampTable returns the table that was last saved in a directory. It holds up to limit entries.
func openStampTable(fsys vfs.FS, dir string, limit int) (*stampTable, error) {
	t := &stampTable{fs: fsys, path: fsys.PathJoin(dir, stampsFile), limit: limit, stamps: map[stampKey]stampEntry{}}
	file, err := fsys.Open(t.path)
	if errors.Is(err, fs.ErrNotExist) {
		return t, nil
	}
	if err != nil {
		return t, err
	}
	defer file.Close()
	data, err := io.ReadAll(file)
	for ; len(data) >= stampRecordSize; data = data[stampRecordSize:] {
		t.putLocked(stampKey(data), binary.LittleEndian.Uint32(data[len(stampKey{}):]))
	}
	return t, err
}

func appendStamp(records []byte, key stampKey, stamp uint32) []byte {
	return binary.LittleEndian.AppendUint32(append(records, key[:]...), stamp)
}

// get returns the stamp of the file that a chunk belongs to, or zero.
func (t *stampTable) get(chunk layout.CacheKey) uint32 {
	if t == nil {
		return 0
	}
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.stamps[stampKey(chunk[:])].stamp
}

// isChecked reports whether a store has found the stamp of a chunk's file current.
func (t *stampTable) isChecked(chunk layout.CacheKey, store uint32) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.stamps[stampKey(chunk[:])].checkedBy == store
}

// markChecked records that a store has found a stamp current, unless the chunk's file has another one by now.
func (t *stampTable) markChecked(chunk layout.CacheKey, stamp, store uint32) {
	if t == nil || t.isChecked(chunk, store) {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	key := stampKey(chunk[:])
	if entry, ok := t.stamps[key]; ok && entry.stamp == stamp {
		t.stamps[key] = stampEntry{stamp: stamp, checkedBy: store}
	}
}

// compareAndSwap replaces the stamp of the file that a chunk belongs to, if the stamp still equals old.
func (t *stampTable) compareAndSwap(chunk layout.CacheKey, old, stamp uint32) bool {
	if t == nil {
		return false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	key := stampKey(chunk[:])
	if t.stamps[key].stamp != old {
		return false
	}
	t.putLocked(key, stamp)
	t.unsaved = appendStamp(t.unsaved, key, stamp)
	return true
}

func (t *stampTable) putLocked(key stampKey, stamp uint32) {
	if _, ok := t.stamps[key]; !ok && len(t.stamps) >= t.limit {
		for victim := range t.stamps {
			delete(t.stamps, victim)
			break
		}
	}
	t.stamps[key] = stampEntry{stamp: stamp}
}

// save writes the changes to the file. It rewrites the file on first use, and once half of it is outdated.
func (t *stampTable) save() error {
	t.saving.Lock()
	defer t.saving.Unlock()
	t.mu.Lock()
	records := t.unsaved
	t.unsaved = nil
	rewrite := len(records) > 0 && (t.file == nil || t.records > 2*len(t.stamps))
	if rewrite {
		records = make([]byte, 0, len(t.stamps)*stampRecordSize)
		for key, entry := range t.stamps {
			records = appendStamp(records, key, entry.stamp)
		}
	}
	t.mu.Unlock()

	var err error
	switch {
	case rewrite:
		err = t.rewrite(records)
	case len(records) > 0:
		_, err = t.file.Write(records)
	}
	t.records += len(records) / stampRecordSize
	if err != nil {
		t.closeFile()
	}
	return err
}

func (t *stampTable) rewrite(records []byte) error {
	t.closeFile()
	file, err := t.fs.Create(t.path+".tmp", vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	t.file = file
	t.records = 0
	if _, err := file.Write(records); err != nil {
		return err
	}
	return t.fs.Rename(t.path+".tmp", t.path)
}

func (t *stampTable) closeFile() {
	if t.file != nil {
		_ = t.file.Close()
		t.file = nil
	}
}

// close releases the file. It does not save the table.
func (t *stampTable) close() {
	t.saving.Lock()
	defer t.saving.Unlock()
	t.closeFile()
}
