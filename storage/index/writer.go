package index

import (
	"encoding/binary"
	"fmt"
	"io"
	"unicode/utf8"
)

// Writer writes an index. It holds one block per level in memory.
type Writer struct {
	w       io.Writer
	size    int64
	levels  []*blockBuilder // leaves first
	last    string
	summary Summary
}

// NewWriter returns a Writer that writes an index to w, one block at a time.
func NewWriter(w io.Writer) *Writer { return &Writer{w: w, levels: []*blockBuilder{{}}} }

// Add appends an entry. Keys must be UTF-8, not empty and in strictly increasing order.
func (w *Writer) Add(e Entry) error {
	if e.Key <= w.last {
		return fmt.Errorf("add %q to an index: it does not sort after %q", e.Key, w.last)
	}
	if !utf8.ValidString(e.Key) || len(e.Key) > maxFieldSize || len(e.Version) > maxFieldSize || e.Size < 0 {
		return fmt.Errorf("add %.256q to an index: its key, size or version is invalid", e.Key)
	}
	w.last = e.Key
	w.levels[0].addEntry(e)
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
	stored := appendChecksum(payload, w.size)
	at := extent{w.size, len(stored)}
	w.size += int64(len(stored))
	_, err := w.w.Write(stored)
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
	footer := binary.LittleEndian.AppendUint64(nil, uint64(root.offset))
	footer = binary.LittleEndian.AppendUint32(footer, uint32(root.length))
	footer = binary.LittleEndian.AppendUint32(footer, format)
	_, err = w.write(footer)
	return err
}

// Size returns the number of bytes written.
func (w *Writer) Size() int64 { return w.size }

// Summary describes the entries of a closed Writer.
func (w *Writer) Summary() Summary { return w.summary }
