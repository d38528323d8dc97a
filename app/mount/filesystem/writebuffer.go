package filesystem

import (
	"errors"
	"fmt"
	"io"
	"iter"
	"syscall"

	"github.com/kvd-io/kvd/client"
)

const (
	// minShared is the length from which an unchanged range is shared with the previous version
	// instead of copied. Sharing shorter ones would fragment the value.
	minShared = 8 << 20
	// copyBufferSize is the amount of data that a commit moves at a time.
	copyBufferSize = 1 << 20
)

// errOvertaken means that a commit would have undone part of a write from elsewhere.
var errWriteConflict = fmt.Errorf("%w: another client changed the file while it was open; open it again", syscall.ESTALE)

// A condition is what the cluster must hold for a draft to be committed.
type condition uint8

const (
	always      condition = iota // the draft replaces the whole file
	ifAbsent                     // the draft is a new file that must not replace another
	ifUnchanged                  // the draft modifies the version that was opened
)

// A draft holds the uncommitted contents of a file. Each byte comes from the first of these that has it:
//
//  1. the spool file, which holds the writes that were not sequential;
//  2. the stream, which holds the start of the file and is already in the cluster, but not visible;
//  3. the base, which is the version that was opened;
//  4. a hole.
//
// A stream cannot be read or cut short. When that becomes necessary, it is rewound and becomes the
// base, and all further writes are spooled.
//
// After any error, a draft can only be closed. It is not safe for concurrent use.
type writeBuffer struct {
	tree       tree
	key        string // empty if the file has no name and will never be committed
	condition  condition
	log        bool        // the file was written with O_APPEND
	original   client.Info // of the version that was opened, unless it was truncated to nothing
	lockLosses uint64      // client.LockState.Losses when the draft was begun

	size    int64
	spooled spoolFile
	writer  *writer // nil until it is needed
	base    *client.Reader
	baseLen int64 // the number of leading bytes of base that are part of the file
	rewound bool  // base came from writer, and belongs to the draft
}

// newDraft returns a draft that starts with the contents of base, which is nil for a new file and must
// stay open for as long as the draft is.
func newWriteBuffer(t tree, area *spoolArea, key string, base *client.Reader, c condition) *writeBuffer {
	b := &writeBuffer{tree: t, key: key, condition: c, base: base, spooled: spoolFile{area: area}}
	b.lockLosses = t.client.LockState().Losses
	if base != nil {
		b.original = base.Info()
		b.size = base.Size()
		b.baseLen = base.Size()
	}
	return b
}

// streamed returns the length of the stream.
func (b *writeBuffer) streamed() int64 {
	if b.writer == nil {
		return 0
	}
	return b.writer.Size()
}

func (b *writeBuffer) write(p []byte, off int64) error {
	// A stream starts with all of the base, or with nothing if the base is no longer used.
	startsStream := off == b.baseLen && (off == 0 || off == b.original.Size)
	if b.writer == nil && b.key != "" && b.spooled.empty() && startsStream {
		if err := b.begin(off > 0); err != nil {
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

// begin creates the Writer, which starts with the original contents if appending is set.
func (b *writeBuffer) begin(appending bool) error {
	opts := []client.WriteOption{client.AsLog(b.log)}
	if b.original.ETag != "" && !appending { // an append keeps the attributes by itself
		ctx, cancel := b.tree.context()
		defer cancel()
		original, err := b.base.StatForWrite(ctx)
		if err != nil {
			return err
		}
		opts = append(opts, client.AttributesOf(original))
	}
	switch b.condition {
	case ifAbsent:
		opts = append(opts, client.IfAbsent())
	case ifUnchanged:
		// A rename or a new modification time changes the version but not the contents.
		current, err := b.tree.revalidating().stat(b.key)
		if errors.Is(err, client.ErrNotFound) || (err == nil && current.ETag != b.original.ETag) {
			return errWriteConflict
		}
		if err != nil {
			return err
		}
		opts = append(opts, b.tree.ifUnchanged(current.Version))
	}
	var err error
	b.writer, err = b.tree.create(b.key, appending, opts...)
	return b.translateError(err)
}

// explain translates the failure of the draft's condition.
func (b *writeBuffer) translateError(err error) error {
	if b.condition == ifUnchanged && errors.Is(err, client.ErrConflict) {
		return errWriteConflict
	}
	if b.condition == ifAbsent && errors.Is(err, client.ErrOriginConflict) {
		return fmt.Errorf("%w: another program has created the object in the origin", client.ErrConflict)
	}
	return err
}

// rewindIfStreamed makes the stream the base if it holds the byte at off.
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
	if size == 0 {
		b.dropWriter()
		b.original = client.Info{}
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

// A layer is the part of a draft that has a range which is not in the stream.
type layer uint8

const (
	fromSpool layer = iota
	fromBase
	fromHole
)

// layers divides a range that lies after the stream by where its bytes come from.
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

// ReadAt fills p, which must not extend past the end of the file. The caller must first call
// rewindIfStreamed. Unlike other errors, a failure to read leaves the draft usable.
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

// commit makes the draft the key's value, with the given modification time.
func (b *writeBuffer) commit(unixMS int64) (client.Info, error) {
	if !b.spooled.empty() {
		if err := b.rewindIfStreamed(b.spooled.spans[0].start); err != nil {
			return client.Info{}, err
		}
	}
	if err := b.checkHoles(); err != nil {
		return client.Info{}, err
	}
	repeatable := b.writer == nil // no bytes are lost with the Writer
	err := b.finish(unixMS, minShared)
	if repeatable && errors.Is(err, client.ErrTooManyExtents) {
		b.dropWriter()
		err = b.finish(unixMS, b.size+1)
	}
	if err != nil {
		return client.Info{}, b.translateError(err)
	}
	return b.writer.Info(), nil
}

// checkHoles keeps a huge sparse file from filling the cluster with zeros.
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

// finish adds the rest of the file to the Writer and closes it. It shares the unchanged ranges that
// have at least shareFrom bytes.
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
	return b.tree.change(b.key, b.writer.Close)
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

// close releases the draft's resources, and discards it unless it was committed.
func (b *writeBuffer) close() {
	b.dropWriter()
	b.spooled.close()
}
