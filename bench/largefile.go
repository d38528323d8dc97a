package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"

	"github.com/zeebo/xxh3"
)

// A largeFile, such as a model, has contents that any process can compute from its key.
type largeFile struct {
	Key  string
	Size int64
}

// filePattern repeats in large files. Its length is prime, so that data from the wrong offset differs.
var filePattern = sync.OnceValue(func() []byte { return makeValue(mib-3, 0) })

// bytesAt returns between 1 and limit bytes of the contents, starting at offset off.
func (f largeFile) bytesAt(off int64, limit int) []byte {
	pattern := filePattern()
	start := int64(xxh3.HashString(f.Key) >> 32)
	rest := pattern[(start+off)%int64(len(pattern)):]
	return rest[:min(len(rest), limit)]
}

// ReadAt implements io.ReaderAt for endless contents.
func (f largeFile) ReadAt(p []byte, off int64) (n int, err error) {
	for n < len(p) {
		n += copy(p[n:], f.bytesAt(off+int64(n), len(p)-n))
	}
	return n, nil
}

func (f largeFile) contents() io.Reader { return io.NewSectionReader(f, 0, f.Size) }

// write creates the file under root.
func (f largeFile) write(root string) error {
	out, err := os.Create(filepath.Join(root, f.Key))
	if err != nil {
		return err
	}
	return errors.Join(f.writeTo(out), out.Sync(), out.Close())
}

// writeTo writes the contents from memory, as a job writes its tensors.
func (f largeFile) writeTo(w io.Writer) error {
	for off := int64(0); off < f.Size; {
		n, err := w.Write(f.bytesAt(off, int(min(f.Size-off, mib))))
		if err != nil {
			return err
		}
		off += int64(n)
	}
	return nil
}

// A fileVerifier is a writer that accepts only the bytes of a file, from offset on.
type fileVerifier struct {
	file   largeFile
	offset int64
}

func (v *fileVerifier) Write(p []byte) (n int, err error) {
	for n < len(p) {
		want := v.file.bytesAt(v.offset, len(p)-n)
		if !bytes.HasPrefix(p[n:], want) {
			return n, fmt.Errorf("wrong contents in the %d bytes at offset %d", len(want), v.offset)
		}
		n += len(want)
		v.offset += int64(len(want))
	}
	return n, nil
}
