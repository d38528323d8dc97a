package vlog

import (
	"errors"
	"runtime"
	"sync"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/internal/base/fsutil"
)

var buffers = sync.Pool{New: func() any { return fsutil.NewBuffer() }}

// segmentFile appends to a new file, with direct I/O if the file system allows it. Payloads are rarely
// read soon after they are written: leaders serve new values from the arena, and followers do not
// read them. The page cache would only cost CPU time and displace other data.
type segmentFile struct {
	file   vfs.File
	direct bool
	size   int64 // includes the buffered bytes

	buf      *fsutil.Buffer // from the pool; nil if nothing was appended since the last sync
	buffered int
}

func newSegmentFile(f vfs.File) *segmentFile {
	return &segmentFile{file: f, direct: fsutil.SetDirect(f, true)}
}

func (f *segmentFile) append(data []byte) error {
	if f.buf == nil {
		f.buf = buffers.Get().(*fsutil.Buffer)
	}
	for len(data) > 0 {
		n := copy(f.buf.Bytes[f.buffered:], data)
		f.buffered += n
		f.size += int64(n)
		data = data[n:]
		if f.buffered == len(f.buf.Bytes) {
			if err := f.writeFull(); err != nil {
				return err
			}
		}
	}
	return nil
}

// writeFull writes a full buffer. Without direct I/O it also starts writeback, which overlaps disk
// I/O with later appends and keeps one large sync from delaying other writers.
func (f *segmentFile) writeFull() error {
	if err := f.write(); err != nil || f.direct {
		return err
	}
	_, err := f.file.SyncTo(f.size)
	return err
}

func (f *segmentFile) write() error {
	defer runtime.KeepAlive(f.buf)
	data := f.buf.Bytes[:f.buffered]
	f.buffered = 0
	if len(data) == 0 {
		return nil
	}
	n, err := f.file.Write(data)
	if f.direct && errors.Is(err, syscall.EINVAL) && fsutil.SetDirect(f.file, false) {
		f.direct = false // the file system accepted the flag, but not this alignment
		_, err = f.file.Write(data[n:])
	}
	return err
}

// sync makes all appended data durable. With direct I/O it pads the last block, so that no later
// write, which a power failure could tear, touches a block that holds synced data.
func (f *segmentFile) sync() error {
	if f.buf == nil {
		return nil
	}
	if f.direct {
		padding := -f.buffered & (fsutil.Alignment - 1)
		clear(f.buf.Bytes[f.buffered:][:padding])
		f.buffered += padding
		f.size += int64(padding)
	}
	err := f.write()
	buffers.Put(f.buf)
	f.buf = nil
	if err != nil {
		return err
	}
	return f.file.SyncData()
}

// close discards any data that has not been synced.
func (f *segmentFile) close() error {
	if !f.direct {
		dropPageCache(f.file)
	}
	return f.file.Close()
}
