package filesystem

import (
	"errors"
	"fmt"
	"io"
	"iter"
	"syscall"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const (
	// minShared is the smallest length in bytes of an unchanged range for which a commit refers to
	// the stored data of the file's previous version instead of writing the bytes again. Doing so
	// for shorter ranges would split the stored file into too many extents.
	minShared = 8 << 20
	// copyBufferSize is the number of bytes that a commit copies to the cluster at a time.
	copyBufferSize = 1 << 20
)

// errWriteConflict means that a commit was rejected because it would have undone another client's
// write.
var errWriteConflict = fmt.Errorf("%w: another client changed the file while it was open; open it again",
	syscall.ESTALE)

// A condition is the requirement on a key's current value under which a file's buffered writes may
// be committed.
type condition uint8

const (
	always      condition = iota // the buffer replaces the whole file, whatever the key holds
	ifAbsent                     // the buffer is a new file that must not replace another
	ifUnchanged                  // the buffer edits the opened version, so the key must still hold it
)

// A writeBuffer holds the uncommitted contents of a file. Each byte comes from the first of these
// sources that has it: the spool file, which holds the writes that were not sequential; the stream,
// which holds the sequentially written start of the file and is already in the cluster, although
// not visible; and the base, which is the version that was opened. All other bytes are holes and
// read as zeros.
//
// A stream cannot be read or truncated. When that becomes necessary, the stream is rewound: its
// bytes become the new base, and all further writes are spooled. A bucket does not return the parts
// of an unfinished upload, so a direct mount can rewind all of a large file only if it streams to a
// temporary object. That costs a copy, so it is done only for files that are open for reading too.
// For other files, the client keeps a local copy up to direct.Config.RewriteSize. Beyond that
// size, only the first part and the unsent bytes can be read or changed.
//
// After an error from any method other than ReadAt, a writeBuffer can only be closed. It is not
// safe for concurrent use.
type writeBuffer struct {
	tree       tree
	key        string // empty if the file has no name and will never be committed
	condition  condition
	log        bool     // the file was written with O_APPEND
	replaces   bool     // the opened version was truncated or overwritten
	readWrite  bool     // the file was opened with O_RDWR
	original   kvd.Info // describes the opened version; zero for a new file or after truncation to zero
	lockLosses uint64   // how often the mount had lost its file locks when the buffer was created
	// reservation, if set, is that of a new file's name, and ends with the commit. The file owns it.
	reservation *core.Reservation

	size    int64
	spooled spoolFile
	writer  *writer // streams to the cluster; nil until the first sequential write or the commit
	base    *core.Reader
	baseLen int64 // the number of leading bytes of base that are part of the file
	// rewound is set once base has been replaced by a Reader of the bytes that were sent to writer.
	// Unlike the original base, that Reader belongs to the buffer, which must close it.
	rewound bool
	// rewindable means that all bytes of the stream can be read after a rewind.
	rewindable bool
}

// newWriteBuffer returns a buffer that starts with the contents of base, which is nil for a new
// file. The caller must keep base open until the buffer is closed.
func newWriteBuffer(t tree, area *spoolArea, key string, base *core.Reader, c condition) *writeBuffer {
	b := &writeBuffer{tree: t, key: key, condition: c, base: base, spooled: spoolFile{area: area}}
	b.lockLosses = t.client.LockState().Losses
	if base != nil {
		b.original = base.Info()
		b.size = base.Size()
		b.baseLen = base.Size()
	}
	return b
}

// streamed returns the number of bytes at the start of the file that b.writer already holds.
func (b *writeBuffer) streamed() int64 {
	if b.writer == nil {
		return 0
	}
	return b.writer.Size()
}

func (b *writeBuffer) write(p []byte, off int64) error {
	b.replaces = b.replaces || off < b.original.Size
	// Sequential writes are streamed straight to the cluster instead of being buffered on the local
	// disk. A stream starts out either empty or with the whole version of the file that was opened.
	// It can therefore begin only with a write at offset zero of an empty file, or with an append
	// to a file that has not been truncated since the open.
	startsStream := off == b.baseLen && (off == 0 || off == b.original.Size)
	if b.writer == nil && b.key != "" && b.spooled.empty() && startsStream {
		b.rewindable = !b.tree.direct || b.readWrite
		if err := b.begin(off > 0); err != nil {
			return err
		}
	}
	if b.writer != nil && !b.rewindable {
		if err := b.checkOverwrite(off, int64(len(p))); err != nil {
			return err
		}
	}
	b.size = max(b.size, off+int64(len(p)))
	if b.writer == nil || b.rewound || off != b.streamed() || len(b.spooled.from(off)) > 0 {
		return b.spooled.write(p, off)
	}
	_, err := b.writer.Write(p)
	return b.translateError(err)
}

// checkOverwrite fails if the n bytes at off are in a part of the stream that can no longer change. It
// ends the stream at the first write that goes back, so that the bytes which follow can all change.
func (b *writeBuffer) checkOverwrite(off, n int64) error {
	if err := b.rewindIfStreamed(off); err != nil || !b.rewound || off >= b.baseLen {
		return err
	}
	return b.tree.read(b.base, make([]byte, min(n, b.baseLen-off)), off)
}

// begin creates b.writer with the buffer's commit condition. If appending is set, the writer starts
// with the contents of the version that was opened.
func (b *writeBuffer) begin(appending bool) error {
	opts := []core.WriteOption{core.AsLog(b.log)}
	// A new version of the file would lose the old one's content type and headers, so pass them to
	// the writer. A writer that appends inherits them automatically.
	if b.original.ETag != "" && !appending {
		ctx, cancel := b.tree.context()
		defer cancel()
		original, err := b.base.StatForWrite(ctx)
		if err != nil {
			return err
		}
		opts = append(opts, core.EditOf(original))
	}
	switch b.condition {
	case ifAbsent:
		opts = append(opts, b.ifAbsent())
	case ifUnchanged:
		// The commit must fail if another client has changed the file's contents since the open.
		// The version number from the open is too strict a condition, because a rename or a new
		// modification time changes it too. Check the contents by their ETag instead, and make the
		// write conditional on the version number that the key has now.
		current, err := b.tree.stat(b.key)
		if errors.Is(err, kvd.ErrNotFound) || (err == nil && current.ETag != b.original.ETag) {
			return errWriteConflict
		}
		if err != nil {
			return err
		}
		opts = append(opts, core.IfUnchanged(current.Version))
	}
	if b.rewindable {
		opts = append(opts, core.Rewindable())
	}
	var err error
	b.writer, err = b.tree.create(b.key, appending, opts...)
	return b.translateError(err)
}

// ifAbsent returns the write option that keeps a new file from replacing another.
func (b *writeBuffer) ifAbsent() core.WriteOption {
	if b.reservation != nil {
		return core.Reserved(b.reservation)
	}
	return b.tree.ifAbsent()
}

// translateError converts an error that means that the buffer's commit condition has failed to the
// error that the program should see. It returns other errors unchanged.
func (b *writeBuffer) translateError(err error) error {
	if b.condition == ifUnchanged && errors.Is(err, kvd.ErrConflict) {
		return errWriteConflict
	}
	return err
}

// rewindIfStreamed makes the byte at off readable and changeable. Bytes that were already sent to
// the cluster through b.writer are neither. If the byte is one of those, rewindIfStreamed restarts
// the writer at offset zero, and replaces b.base with a Reader of the bytes sent so far.
func (b *writeBuffer) rewindIfStreamed(off int64) error {
	if off >= b.streamed() {
		return nil
	}
	r, err := b.writer.Rewind()
	if err != nil {
		return err
	}
	b.base = r
	b.baseLen = r.Size()
	b.rewound = true
	return nil
}

func (b *writeBuffer) truncate(size int64) error {
	b.replaces = b.replaces || size < b.original.Size
	if size == 0 {
		b.dropWriter()
		b.original = kvd.Info{}
		if b.condition == ifUnchanged {
			b.condition = always
		}
	}
	if err := b.rewindIfStreamed(size); err != nil {
		return err
	}
	b.size = size
	b.baseLen = min(b.baseLen, size)
	return b.spooled.truncate(size)
}

// A layer says where the bytes of a range of an uncommitted file come from: the local file that
// buffers non-sequential writes, the Reader writeBuffer.base, or a hole that reads as zeros.
type layer uint8

const (
	fromSpool layer = iota
	fromBase
	fromHole
)

// layers divides the byte range whole into consecutive ranges, and yields each with the source of
// its bytes. whole must start at or after b.streamed(). The bytes before that offset exist only in
// b.writer, and layers would misreport them as old contents or holes.
func (b *writeBuffer) layers(whole span) iter.Seq2[layer, span] {
	return func(yield func(layer, span) bool) {
		spooled := b.spooled.from(whole.start)
		for pos := whole.start; pos < whole.end; {
			from := fromHole
			end := whole.end
			switch {
			case len(spooled) > 0 && spooled[0].start <= pos:
				from = fromSpool
				end = min(end, spooled[0].end)
				spooled = spooled[1:]
			case pos < b.baseLen:
				from = fromBase
				end = min(end, b.baseLen)
			}
			if len(spooled) > 0 {
				end = min(end, spooled[0].start)
			}
			if !yield(from, span{pos, end}) {
				return
			}
			pos = end
		}
	}
}

// ReadAt fills p with the bytes at off, which must not extend past the end of the file. The caller
// must first call rewindIfStreamed(off). A failed read leaves the buffer usable.
func (b *writeBuffer) ReadAt(p []byte, off int64) (n int, err error) {
	for from, s := range b.layers(span{off, off + int64(len(p))}) {
		part := p[s.start-off : s.end-off]
		switch from {
		case fromSpool:
			_, err = b.spooled.file.ReadAt(part, s.start)
		case fromBase:
			err = b.tree.read(b.base, part, s.start)
		case fromHole:
			clear(part)
		}
		if err != nil {
			return n, err
		}
		n += len(part)
	}
	return n, nil
}

// commit stores the buffer's contents as the key's value, with the given modification time in Unix
// milliseconds.
func (b *writeBuffer) commit(unixMS int64) (kvd.Info, error) {
	if !b.spooled.empty() {
		if err := b.rewindIfStreamed(b.spooled.spans[0].start); err != nil {
			return kvd.Info{}, err
		}
	}
	if err := b.checkHoles(); err != nil {
		return kvd.Info{}, err
	}
	// The new version of the file refers to long unchanged ranges of the previous version instead
	// of copying them. If that splits the file into too many extents, the commit fails, and is
	// retried with a new writer that copies every byte. The retry is possible only if no writer
	// existed before the commit, because bytes that were streamed to an earlier writer are not kept
	// locally and would be lost with it.
	repeatable := b.writer == nil
	err := b.finish(unixMS, minShared)
	if repeatable && errors.Is(err, kvd.ErrTooManyExtents) {
		b.dropWriter()
		err = b.finish(unixMS, b.size+1)
	}
	if err != nil {
		return kvd.Info{}, b.translateError(err)
	}
	return b.writer.Info(), nil
}

// checkHoles returns EFBIG if the file's holes exceed the limit on local disk space for writes.
// Holes are stored as zeros, so a huge sparse file would otherwise fill the cluster.
func (b *writeBuffer) checkHoles() error {
	var holes int64
	for from, s := range b.layers(span{b.streamed(), b.size}) {
		if from == fromHole {
			holes += s.end - s.start
		}
	}
	if holes > b.spooled.area.limit {
		return fmt.Errorf(
			"%w: the file has %d bytes of holes, which would be stored as zeros; raise --spool-size to allow that",
			syscall.EFBIG, holes)
	}
	return nil
}

// finish sends the rest of the file to b.writer and closes the writer, which commits the file. For
// each unchanged range of at least shareFrom bytes, it refers to the data that the cluster already
// stores instead of sending the bytes again.
func (b *writeBuffer) finish(unixMS, shareFrom int64) error {
	if b.writer == nil {
		if err := b.begin(false); err != nil {
			return err
		}
	}
	if err := b.tree.checkLockLosses(b.lockLosses); err != nil {
		return err
	}
	rest := span{b.streamed(), b.size}
	buf := make([]byte, min(rest.end-rest.start, copyBufferSize))
	for from, s := range b.layers(rest) {
		var err error
		if n := s.end - s.start; from == fromBase && n >= shareFrom {
			err = b.writer.CopyRange(b.base, s.start, n)
		} else {
			_, err = io.CopyBuffer(struct{ io.Writer }{b.writer}, io.NewSectionReader(b, s.start, n), buf)
		}
		if err != nil {
			return err
		}
	}
	b.writer.SetModTime(storedTime(unixMS))
	return b.writer.Close()
}

func (b *writeBuffer) dropWriter() {
	if b.rewound {
		_ = b.base.Close()
		b.rewound = false
	}
	if b.writer != nil {
		b.writer.Abort()
		b.writer = nil
	}
}

// close releases the buffer's resources. Contents that were not committed are lost.
func (b *writeBuffer) close() {
	b.dropWriter()
	b.spooled.close()
}
