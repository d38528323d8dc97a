package mount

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
var errOvertaken = fmt.Errorf("%w: another client changed the file while it was open; open it again", syscall.ESTALE)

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
type draft struct {
	tree      tree
	key       string // empty if the file has no name and will never be committed
	condition condition
	log       bool        // the file was written with O_APPEND
	original  client.Info // of the version that was opened, unless it was truncated to nothing
	losses    uint64      // client.LockState.Losses when the draft was begun

	size    int64
	spooled spoolFile
	writer  *writer // nil until it is needed
	base    *client.Reader
	baseLen int64 // the number of leading bytes of base that are part of the file
	rewound bool  // base came from writer, and belongs to the draft
}

// newDraft returns a draft that starts with the contents of base, which is nil for a new file and must
// stay open for as long as the draft is.
func newDraft(t tree, area *spoolArea, key string, base *client.Reader, c condition) *draft {
	d := &draft{tree: t, key: key, condition: c, base: base, spooled: spoolFile{area: area}}
	d.losses = t.client.LockState().Losses
	if base != nil {
		d.original = base.Info()
		d.size = base.Size()
		d.baseLen = base.Size()
	}
	return d
}

// streamed returns the length of the stream.
func (d *draft) streamed() int64 {
	if d.writer == nil {
		return 0
	}
	return d.writer.Size()
}

func (d *draft) write(p []byte, off int64) error {
	// A stream starts with all of the base, or with nothing if the base is no longer used.
	startsStream := off == d.baseLen && (off == 0 || off == d.original.Size)
	if d.writer == nil && d.key != "" && d.spooled.empty() && startsStream {
		if err := d.begin(off > 0); err != nil {
			return err
		}
	}
	d.size = max(d.size, off+int64(len(p)))
	if d.writer == nil || d.rewound || off != d.streamed() || len(d.spooled.from(off)) > 0 {
		return d.spooled.write(p, off)
	}
	_, err := d.writer.Write(p)
	return d.explain(err)
}

// begin creates the Writer, which starts with the original contents if appending is set.
func (d *draft) begin(appending bool) error {
	opts := []client.WriteOption{client.AsLog(d.log)}
	if d.original.ETag != "" && !appending { // an append keeps the attributes by itself
		ctx, cancel := d.tree.context()
		defer cancel()
		original, err := d.base.StatForWrite(ctx)
		if err != nil {
			return err
		}
		opts = append(opts, client.AttributesOf(original))
	}
	switch d.condition {
	case ifAbsent:
		opts = append(opts, client.IfAbsent())
	case ifUnchanged:
		// A rename or a new modification time changes the version but not the contents.
		current, err := d.tree.revalidating().stat(d.key)
		if errors.Is(err, client.ErrNotFound) || (err == nil && current.ETag != d.original.ETag) {
			return errOvertaken
		}
		if err != nil {
			return err
		}
		opts = append(opts, d.tree.ifUnchanged(current.Version))
	}
	var err error
	d.writer, err = d.tree.create(d.key, appending, opts...)
	return d.explain(err)
}

// explain translates the failure of the draft's condition.
func (d *draft) explain(err error) error {
	if d.condition == ifUnchanged && errors.Is(err, client.ErrConflict) {
		return errOvertaken
	}
	if d.condition == ifAbsent && errors.Is(err, client.ErrOriginConflict) {
		return fmt.Errorf("%w: another program has created the object in the origin", client.ErrConflict)
	}
	return err
}

// rewindIfStreamed makes the stream the base if it holds the byte at off.
func (d *draft) rewindIfStreamed(off int64) error {
	if off >= d.streamed() {
		return nil
	}
	r, err := d.writer.Rewind()
	if err != nil {
		return err
	}
	d.base = r
	d.baseLen = r.Size()
	d.rewound = true
	return nil
}

func (d *draft) truncate(size int64) error {
	if size == 0 {
		d.dropWriter()
		d.original = client.Info{}
		if d.condition == ifUnchanged {
			d.condition = always
		}
	}
	if err := d.rewindIfStreamed(size); err != nil {
		return err
	}
	d.size = size
	d.baseLen = min(d.baseLen, size)
	return d.spooled.truncate(size)
}

// A layer is the part of a draft that has a range which is not in the stream.
type layer uint8

const (
	fromSpool layer = iota
	fromBase
	fromHole
)

// layers divides a range that lies after the stream by where its bytes come from.
func (d *draft) layers(whole span) iter.Seq2[layer, span] {
	return func(yield func(layer, span) bool) {
		spooled := d.spooled.from(whole.start)
		for pos := whole.start; pos < whole.end; {
			from := fromHole
			end := whole.end
			switch {
			case len(spooled) > 0 && spooled[0].start <= pos:
				from = fromSpool
				end = min(end, spooled[0].end)
				spooled = spooled[1:]
			case pos < d.baseLen:
				from = fromBase
				end = min(end, d.baseLen)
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
func (d *draft) ReadAt(p []byte, off int64) (n int, err error) {
	for from, s := range d.layers(span{off, off + int64(len(p))}) {
		part := p[s.start-off : s.end-off]
		switch from {
		case fromSpool:
			_, err = d.spooled.file.ReadAt(part, s.start)
		case fromBase:
			err = d.tree.read(d.base, part, s.start)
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
func (d *draft) commit(unixMS int64) (client.Info, error) {
	if !d.spooled.empty() {
		if err := d.rewindIfStreamed(d.spooled.spans[0].start); err != nil {
			return client.Info{}, err
		}
	}
	if err := d.checkHoles(); err != nil {
		return client.Info{}, err
	}
	repeatable := d.writer == nil // no bytes are lost with the Writer
	err := d.finish(unixMS, minShared)
	if repeatable && errors.Is(err, client.ErrTooManyExtents) {
		d.dropWriter()
		err = d.finish(unixMS, d.size+1)
	}
	if err != nil {
		return client.Info{}, d.explain(err)
	}
	return d.writer.Info(), nil
}

// checkHoles keeps a huge sparse file from filling the cluster with zeros.
func (d *draft) checkHoles() error {
	var holes int64
	for from, s := range d.layers(span{d.streamed(), d.size}) {
		if from == fromHole {
			holes += s.end - s.start
		}
	}
	if holes > d.spooled.area.limit {
		return fmt.Errorf(
			"%w: the file has %d bytes of holes, which would be stored as zeros; raise --spool-size to allow that",
			syscall.EFBIG, holes)
	}
	return nil
}

// finish adds the rest of the file to the Writer and closes it. It shares the unchanged ranges that
// have at least shareFrom bytes.
func (d *draft) finish(unixMS, shareFrom int64) error {
	if d.writer == nil {
		if err := d.begin(false); err != nil {
			return err
		}
	}
	if err := d.tree.checkLosses(d.losses); err != nil {
		return err
	}
	rest := span{d.streamed(), d.size}
	buf := make([]byte, min(rest.end-rest.start, copyBufferSize))
	for from, s := range d.layers(rest) {
		var err error
		if n := s.end - s.start; from == fromBase && n >= shareFrom {
			err = d.writer.CopyRange(d.base, s.start, n)
		} else {
			_, err = io.CopyBuffer(struct{ io.Writer }{d.writer}, io.NewSectionReader(d, s.start, n), buf)
		}
		if err != nil {
			return err
		}
	}
	d.writer.SetModTime(storedTime(unixMS))
	return d.tree.change(d.key, d.writer.Close)
}

func (d *draft) dropWriter() {
	if d.rewound {
		_ = d.base.Close()
		d.rewound = false
	}
	if d.writer != nil {
		d.writer.Abort()
		d.writer = nil
	}
}

// close releases the draft's resources, and discards it unless it was committed.
func (d *draft) close() {
	d.dropWriter()
	d.spooled.close()
}
