package state

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	lru "github.com/hashicorp/golang-lru/v2"
	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/index"
)

const (
	// segmentSize is the size of the segments into which a file is split. They are read and
	// verified as a whole.
	segmentSize = 4 << 20
	// writeWindow is the number of segments of one file that are written at once.
	writeWindow = 4
	// writeAttempts is how many times a segment is sent if the outcome of the request stays
	// unknown.
	writeAttempts = 3
	// cachedSegments is the number of objects, of up to segmentSize bytes, that a segmentCache
	// keeps in memory.
	cachedSegments = 4
)

// newFileName returns a name that has never been used. It begins with the number of the newest
// record, so that a listing can start at the files that were written since then.
func newFileName(newest uint64) string {
	return numberPath(newest) + "-" + strings.ToLower(rand.Text())
}

// fileNumber returns the record number with which a file's name begins.
func fileNumber(name string) uint64 {
	path, _, _ := strings.Cut(name, "-")
	number, _ := parseNumberPath(path)
	return number
}

func segmentKey(f *kvdv1.StateFile, i int) string {
	return fmt.Sprintf("%s%s.%d", fileDir, f.GetName(), i)
}

// fileNameOf returns the name of the file that an object belongs to.
func fileNameOf(key string) (name string, ok bool) {
	rest, inDir := strings.CutPrefix(key, fileDir)
	name, _, isSegment := strings.Cut(rest, ".")
	return name, inDir && isSegment
}

func segmentLength(f *kvdv1.StateFile, i int) int64 {
	return min(segmentSize, f.GetSize()-int64(i)*segmentSize)
}

// writeFile stores the contents of src in the bucket, split into segments, under a new name.
func (s *store) writeFile(ctx context.Context, name string, src index.File) (*kvdv1.StateFile, error) {
	size, err := src.Size(ctx)
	if err != nil {
		return nil, err
	}
	file := &kvdv1.StateFile{Name: name, Size: size, Checksums: make([]uint64, (size+segmentSize-1)/segmentSize)}
	window, ctx := errgroup.WithContext(ctx)
	window.SetLimit(writeWindow)
	for i := range file.Checksums {
		data := make([]byte, segmentLength(file, i))
		err := src.Read(ctx, []index.Read{{Offset: int64(i) * segmentSize, Dst: data}})
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return nil, cmp.Or(window.Wait(), err)
		}
		file.Checksums[i] = xxh3.Hash(data)
		window.Go(func() error { return s.writeSegment(ctx, segmentKey(file, i), data) })
	}
	return file, window.Wait()
}

func (s *store) writeSegment(ctx context.Context, key string, data []byte) (err error) {
	for range writeAttempts {
		err = s.objects.Create(ctx, key, data)
		if !errors.Is(err, origin.ErrUncertain) {
			break
		}
	}
	// ErrConflict means that the object already exists. Its key contains a random name that no
	// other writer uses, so an earlier attempt in the loop must have created it, and the write has
	// succeeded.
	if errors.Is(err, origin.ErrConflict) {
		return nil
	}
	return err
}

func (s *store) readSegment(ctx context.Context, f *kvdv1.StateFile, i int) ([]byte, error) {
	key := segmentKey(f, i)
	data, err := s.read(ctx, key, segmentSize)
	switch {
	case errors.Is(err, origin.ErrNotFound):
		return nil, s.damaged(key, "is missing")
	case err != nil:
		return nil, err
	case int64(len(data)) != segmentLength(f, i) || xxh3.Hash(data) != f.GetChecksums()[i]:
		return nil, s.damaged(key, "is damaged")
	}
	return data, nil
}

// listSegments returns the objects of each of the files with the given names.
func (s *store) listSegments(ctx context.Context, names []string) ([]origin.Object, error) {
	segments := make([][]origin.Object, len(names))
	listings, ctx := errgroup.WithContext(ctx)
	listings.SetLimit(parallelRequests)
	for i, name := range names {
		listings.Go(func() (err error) {
			segments[i], err = s.list(ctx, fileDir+name+".", "")
			return err
		})
	}
	err := listings.Wait()
	return slices.Concat(segments...), err
}

// findMissing returns those of the files that have a segment which is absent or has the wrong size.
// The result maps the name of each to the key of such a segment.
func (s *store) findMissing(ctx context.Context, files []*kvdv1.StateFile) (map[string]string, error) {
	var names []string
	for _, f := range files {
		names = append(names, f.GetName())
	}
	objects, err := s.listSegments(ctx, names)
	if err != nil {
		return nil, err
	}
	sizes := map[string]int64{}
	for _, obj := range objects {
		sizes[obj.Key] = obj.Size
	}
	missing := map[string]string{}
	for _, f := range files {
		for i := range f.GetChecksums() {
			if key := segmentKey(f, i); sizes[key] != segmentLength(f, i) {
				missing[f.GetName()] = key
			}
		}
	}
	return missing, nil
}

// segmentCache reads files, and keeps the segments that it has read last. It is safe for concurrent
// use.
type segmentCache struct {
	store *store
	// loading is held while a segment is read, so that concurrent readers of one segment share a
	// request.
	loading *semaphore.Weighted
	recent  *lru.Cache[string, []byte] // segments by key
}

func newSegmentCache(s *store) *segmentCache {
	recent, _ := lru.New[string, []byte](cachedSegments) // the size is positive
	return &segmentCache{store: s, loading: semaphore.NewWeighted(1), recent: recent}
}

// readAt fills dst with the bytes of a file at an offset.
func (c *segmentCache) readAt(ctx context.Context, f *kvdv1.StateFile, dst []byte, offset int64) error {
	if offset < 0 || offset+int64(len(dst)) > f.GetSize() {
		return io.ErrUnexpectedEOF
	}
	for len(dst) > 0 {
		data, err := c.segment(ctx, f, int(offset/segmentSize))
		if err != nil {
			return err
		}
		n := copy(dst, data[offset%segmentSize:])
		dst = dst[n:]
		offset += int64(n)
	}
	return nil
}

func (c *segmentCache) segment(ctx context.Context, f *kvdv1.StateFile, i int) ([]byte, error) {
	key := segmentKey(f, i)
	if data, ok := c.recent.Get(key); ok {
		return data, nil
	}
	if err := c.loading.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer c.loading.Release(1)
	if data, ok := c.recent.Get(key); ok {
		return data, nil
	}
	data, err := c.store.readSegment(ctx, f, i)
	if err != nil {
		return nil, err
	}
	c.recent.Add(key, data)
	return data, nil
}

// open returns a reader of a file that works until ctx is done.
func (c *segmentCache) open(ctx context.Context, f *kvdv1.StateFile) *io.SectionReader {
	read := func(dst []byte, offset int64) error { return c.readAt(ctx, f, dst, offset) }
	return io.NewSectionReader(readerAt(read), 0, f.GetSize())
}

// readerAt adapts a function that either fills its whole buffer or fails to io.ReaderAt.
type readerAt func(dst []byte, offset int64) error

func (read readerAt) ReadAt(dst []byte, offset int64) (int, error) {
	if err := read(dst, offset); err != nil {
		return 0, err
	}
	return len(dst), nil
}
