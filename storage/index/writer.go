package index

import (
	"fmt"
	"io"
	"math"

	"github.com/zeebo/xxh3"
)

// Writer writes an index. It holds one block per level in memory.
type Writer struct {
	w           io.Writer
	base        urlHash
	size        int64
	levels      []*blockBuilder // leaves first
	last        string
	objectBytes int64 // the total size of the entries, which bounds that of every summary
	summary     Summary
}

// NewWriter returns a Writer that writes an index to w, one block at a time. Its keys are relative to
// the URL base.
func NewWriter(w io.Writer, base string) *Writer {
	return &Writer{w: w, base: hashURL(base), levels: []*blockBuilder{{}}}
}

// Add appends an entry. Keys must be UTF-8, not empty and in strictly increasing order. It returns
// [ErrInvalidEntry] for an entry that the format cannot hold.
func (w *Writer) Add(e Entry) error {
	if e.Key <= w.last {
		return fmt.Errorf("add %q to an index: it does not sort after %q", e.Key, w.last)
	}
	if err := e.check(); err != nil {
		return err
	}
	if e.Size > math.MaxInt64-w.objectBytes {
		return e.invalid("with it, the objects total 8 EiB or more")
	}
	w.objectBytes += e.Size
	w.last = e.Key
	w.levels[0].addEntry(e, w.base)
	for level := 0; w.levels[level].full(); level++ {
		if err := w.flush(level); err != nil {
			return err
		}
	}
	return nil
}

// flush writes the current block of a level and adds it to its parent.
func (w *Writer) flush(level int) error {
	b := w.levels[level]
	at, err := w.write(b.finish(level))
	if err != nil {
		return err
	}
	if level+1 == len(w.levels) {
		w.levels = append(w.levels, &blockBuilder{})
	}
	w.levels[level+1].addChild(child{extent: at, first: b.first, summary: b.summary})
	*b = blockBuilder{buf: b.buf[:0]}
	return nil
}

func (w *Writer) write(payload []byte) (extent, error) {
	at := extent{w.size, len(payload), xxh3.Hash(payload)}
	w.size = at.end()
	_, err := w.w.Write(payload)
	return at, err
}

// Close writes the remaining blocks and the footer. It does not close the underlying writer.
func (w *Writer) Close() error {
	for level := 0; level < len(w.levels)-1; level++ {
		if w.levels[level].records == 0 {
			continue
		}
		if err := w.flush(level); err != nil {
			return err
		}
	}
	top := len(w.levels) - 1
	w.summary = w.levels[top].summary
	root, err := w.write(w.levels[top].finish(top))
	if err != nil {
		return err
	}
	_, err = w.write(encodeFooter(footer{w.base, root}))
	return err
}

// Size returns the number of bytes written.
func (w *Writer) Size() int64 { return w.size }

// Summary describes the entries of a closed Writer.
func (w *Writer) Summary() Summary { return w.summary }
