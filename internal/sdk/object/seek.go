package object

import (
	"errors"
	"fmt"
	"io"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// Read implements [io.Reader].
func (r *Reader) Read(p []byte) (int, error) {
	n, err := r.ReadAt(p, r.pos)
	r.pos += int64(n)
	if n > 0 && err == io.EOF {
		return n, nil
	}
	return n, err
}

// WriteTo implements [io.WriterTo].
func (r *Reader) WriteTo(w io.Writer) (int64, error) {
	n, err := r.WriteRange(w, r.pos, r.Size())
	r.pos += n
	return n, err
}

// Seek implements [io.Seeker].
func (r *Reader) Seek(offset int64, whence int) (int64, error) {
	switch whence {
	case io.SeekStart:
	case io.SeekCurrent:
		offset += r.pos
	case io.SeekEnd:
		offset += r.Size()
	default:
		return 0, fmt.Errorf("seek: %w: unknown whence value %d", kvd.ErrInvalid, whence)
	}
	if err := r.Check(offset); err != nil && !errors.Is(err, io.EOF) {
		return 0, err
	}
	r.pos = offset
	return offset, nil
}
