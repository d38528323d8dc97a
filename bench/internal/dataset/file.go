package dataset

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// A File, such as a model, has contents that any process can compute from its key.
type File struct {
	Key  string
	Size int64
}

// filePattern repeats in large files. Its length is prime, so that data from the wrong offset differs.
var filePattern = sync.OnceValue(func() []byte { return RandomBytes(harness.MiB-3, 0) })

// bytesAt returns between 1 and limit bytes of the contents, starting at offset off.
func (f File) bytesAt(off int64, limit int) []byte {
	pattern := filePattern()
	start := int64(xxh3.HashString(f.Key) >> 32)
	rest := pattern[(start+off)%int64(len(pattern)):]
	return rest[:min(len(rest), limit)]
}

// ReadAt implements io.ReaderAt for endless contents.
func (f File) ReadAt(p []byte, off int64) (n int, err error) {
	for n < len(p) {
		n += copy(p[n:], f.bytesAt(off+int64(n), len(p)-n))
	}
	return n, nil
}

// Contents returns a reader of the whole file.
func (f File) Contents() io.Reader { return io.NewSectionReader(f, 0, f.Size) }

// Create creates the file under root.
func (f File) Create(root string) error {
	out, err := os.Create(filepath.Join(root, f.Key))
	if err != nil {
		return err
	}
	return errors.Join(f.Stream(out), out.Sync(), out.Close())
}

// Stream writes the contents from memory, as a job writes its tensors.
func (f File) Stream(w io.Writer) error {
	for off := int64(0); off < f.Size; {
		n, err := w.Write(f.bytesAt(off, int(min(f.Size-off, harness.MiB))))
		if err != nil {
			return err
		}
		off += int64(n)
	}
	return nil
}

// Verify checks that read writes exactly the n bytes of the file that start at offset off.
func (f File) Verify(off, n int64, read func(io.Writer) error) error {
	verifier := &fileVerifier{file: f, offset: off}
	if err := read(verifier); err != nil {
		return fmt.Errorf("read %s: %w", f.Key, err)
	}
	if got := verifier.offset - off; got != n {
		return fmt.Errorf("read %s: got %d bytes, want %d", f.Key, got, n)
	}
	return nil
}

// VerifyObject checks that a bucket has the file's contents under the given key.
func (f File) VerifyObject(bucket s3test.Bucket, key string) error {
	object, ok := bucket.Get(key)
	if !ok {
		return fmt.Errorf("verify %s: the bucket does not have it", key)
	}
	return f.Verify(0, f.Size, func(w io.Writer) error { return object.WriteRange(w, 0, object.Size) })
}

// A fileVerifier is a writer that accepts only the bytes of a file, from offset on.
type fileVerifier struct {
	file   File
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
