package origin

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sort"
	"sync"

	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/storage/layout"
)

// Errors from a Stream can also wrap one of these.
var (
	// ErrSent means that bytes can be neither read nor changed, because they are in a part of an
	// unfinished upload.
	ErrSent = errors.New("that part of the file has already been sent to the bucket; " +
		`to seek back in a large file, open it for both reading and writing, as with mode "w+b"`)
	// ErrTooLarge means that an object would exceed the limit of the stores.
	ErrTooLarge = fmt.Errorf("an object can have at most %d TiB; split the file", layout.MaxWriteBackSize>>40)
)

const (
	// segmentSize is the unit in bytes in which a Stream allocates memory.
	segmentSize = 1 << 20
	// An object is copied through a buffer of copySize bytes, with requests of readSize in parallel.
	copySize = 64 << 20
	readSize = 4 << 20
)

var segmentPool = sync.Pool{New: func() any { return new([segmentSize]byte) }}

// streamPartSize returns the size in bytes of a part of a Stream. The size of the object is unknown,
// so parts double after each tenth of maxParts, which makes room for 7.8 TiB. Beyond the first 8 GiB,
// a part has at most 0.2% of the bytes before it.
func streamPartSize(number int) int64 { return PartSize(0) << ((number - 1) / (maxParts / 10)) }

// A streamPart is a part of a Stream.
type streamPart struct {
	Part
	size     int64
	sent     bool     // its upload has begun, and sets Tag when it ends
	segments [][]byte // nil once it is sent; all but the last have segmentSize bytes
}

func (p *streamPart) isFull() bool { return p.size == streamPartSize(p.Number) }

// fill appends as much of data as fits in one segment, and returns that length.
func (p *streamPart) fill(data []byte) int {
	switch {
	case p.Offset+p.size == 0:
		p.segments = [][]byte{nil} // most objects are small, so the first segment grows as needed
	case p.size%segmentSize == 0:
		p.segments = append(p.segments, segmentPool.Get().(*[segmentSize]byte)[:0])
	}
	last := &p.segments[len(p.segments)-1]
	n := min(len(data), segmentSize-len(*last))
	*last = append(*last, data[:n]...)
	p.size += int64(n)
	return n
}

func releaseSegments(segments [][]byte) {
	for _, segment := range segments {
		if cap(segment) == segmentSize {
			segmentPool.Put((*[segmentSize]byte)(segment[:segmentSize]))
		}
	}
}

// A Stream writes an object of unknown size in bounded memory. It is not safe for concurrent use.
// After an error, it can only be aborted.
//
// It sends each part when the next one begins. The exception is the first, which stays in memory
// until Commit, because many file formats have a header that is filled in last. An object of up to
// two parts therefore takes one request.
type Stream struct {
	direct     *Direct
	ctx        context.Context
	fail       context.CancelCauseFunc
	write      Write
	rewindable bool

	parts []*streamPart
	size  int64
	hash  *xxh3.Hasher // nil if some bytes have not passed through Write

	upload   *directUpload // nil until a part is sent
	lastSent int           // the highest number of a part in upload
	window   *share
	sending  sync.WaitGroup
	tempKeys []string // of the temporary objects that may exist
}

// Create returns a Stream for w. The caller must call Abort, even after Commit. ctx covers the whole
// write.
//
// A bucket does not return the parts of an upload, and completes it only under the key that it was
// created for. If rewindable is set, they therefore go to a temporary object, which [Stream.Rewind]
// can read, and which Commit must otherwise copy. A directory's Streams are always rewindable, at no
// cost.
func (d *Direct) Create(ctx context.Context, w Write, rewindable bool) *Stream {
	s := &Stream{direct: d, write: w, rewindable: rewindable, hash: xxh3.New(), window: newShare(d.memory)}
	s.ctx, s.fail = context.WithCancelCause(ctx)
	return s
}

// Size returns the length in bytes of the object so far.
func (s *Stream) Size() int64 { return s.size }

// Digest returns the [layout.Digest] of the object so far, or zero if it is unknown.
func (s *Stream) Digest() [16]byte {
	if s.hash == nil {
		return [16]byte{}
	}
	return s.hash.Sum128().Bytes()
}

// Write implements [io.Writer]. It blocks while the window is full.
func (s *Stream) Write(data []byte) (n int, err error) {
	if int64(len(data)) > layout.MaxWriteBackSize-s.size {
		return 0, ErrTooLarge
	}
	for n < len(data) {
		if len(s.parts) == 0 || s.lastPart().isFull() {
			next := &streamPart{Part: Part{Number: len(s.parts) + 1, Offset: s.size}}
			if err := s.addPart(next); err != nil {
				return n, err
			}
		}
		filled := s.lastPart().fill(data[n:])
		if s.hash != nil {
			_, _ = s.hash.Write(data[n : n+filled])
		}
		s.size += int64(filled)
		n += filled
	}
	return n, context.Cause(s.ctx)
}

func (s *Stream) lastPart() *streamPart { return s.parts[len(s.parts)-1] }

// addPart adds a part after the last, which must be full.
func (s *Stream) addPart(p *streamPart) error {
	if len(s.parts) > 1 {
		if err := s.send(s.lastPart()); err != nil {
			return err
		}
	}
	s.parts = append(s.parts, p)
	s.size += p.size
	return nil
}

// send begins the upload of a part, unless it has begun.
func (s *Stream) send(p *streamPart) (err error) {
	if p.sent {
		return nil
	}
	if p.Number > 1 && p.Number <= s.lastSent {
		return ErrSent // a late request with the part's earlier bytes could replace these
	}
	if s.upload == nil {
		w := s.write
		if s.rewindable && s.direct.inBucket() {
			w = s.newTemp()
		}
		if s.upload, err = s.direct.createUpload(s.ctx, w); err != nil {
			return err
		}
	}
	release, err := s.window.reserve(s.ctx, p.size)
	if err != nil {
		return context.Cause(s.ctx)
	}
	segments := p.segments
	p.segments = nil
	p.sent = true
	s.lastSent = max(s.lastSent, p.Number)
	s.sending.Go(func() {
		defer release()
		defer releaseSegments(segments)
		tag, err := s.upload.putPart(s.ctx, p.Part, segments)
		p.Tag = tag
		if err != nil {
			s.fail(err)
		}
	})
	return context.Cause(s.ctx)
}

// newTemp returns the Write of a temporary object, which is encrypted like the final one.
func (s *Stream) newTemp() Write {
	w := Write{Key: newTempKey(), Headers: maps.Clone(s.write.Headers)}
	delete(w.Headers, layout.StorageClass)
	s.tempKeys = append(s.tempKeys, w.Key)
	return w
}

// wait waits for the parts in flight.
func (s *Stream) wait() error {
	s.sending.Wait()
	return context.Cause(s.ctx)
}

func (s *Stream) hasSent() bool {
	return slices.ContainsFunc(s.parts, func(p *streamPart) bool { return p.sent })
}

// complete sends the remaining parts and completes the upload.
func (s *Stream) complete() (Object, error) {
	for _, p := range s.parts {
		if err := s.send(p); err != nil {
			return Object{}, err
		}
	}
	if err := s.wait(); err != nil {
		return Object{}, err
	}
	parts := make([]Part, len(s.parts))
	for i, p := range s.parts {
		parts[i] = p.Part
	}
	version, err := s.upload.complete(s.ctx, parts)
	return Object{Key: s.upload.write.Key, Version: version, Size: s.size}, err
}

// Commit makes the object visible, and returns its version.
func (s *Stream) Commit() (version string, err error) {
	if !s.hasSent() {
		var segments [][]byte
		for _, p := range s.parts {
			segments = append(segments, p.segments...)
		}
		return s.direct.put(s.ctx, s.write, segments...)
	}
	obj, err := s.complete()
	if err != nil || obj.Key == s.write.Key {
		return obj.Version, err
	}
	return s.direct.Copy(s.ctx, s.write, obj)
}

// Abort releases the Stream's memory, and removes all that it has written except a committed object.
func (s *Stream) Abort() {
	s.fail(context.Canceled)
	s.sending.Wait()
	for _, p := range s.parts {
		releaseSegments(p.segments)
	}
	s.parts = nil
	if s.upload != nil {
		s.upload.abort()
	}
	for _, key := range s.tempKeys {
		w := s.direct.prepare(Write{Key: key})
		s.direct.cleanUp(func(ctx context.Context) error { return s.direct.origin.Delete(ctx, w) })
	}
	s.tempKeys = nil
}

// Rewind empties the Stream and returns what it held, which is valid until Abort. Unless the Stream
// was rewindable, the parts that it has sent can only be passed to CopyRange, for the same offsets.
// A bucket's Stream is not rewindable afterwards.
func (s *Stream) Rewind() (*Contents, error) {
	if err := s.wait(); err != nil {
		return nil, err
	}
	held := &Contents{parts: s.parts, upload: s.upload}
	if s.hasSent() && !s.direct.inBucket() {
		s.upload.write = s.direct.prepare(s.newTemp())
	}
	if s.hasSent() && s.upload.write.Key != s.write.Key {
		temp, err := s.complete()
		if err != nil {
			return nil, err
		}
		held = s.direct.Open(temp)
		s.upload = nil
		s.lastSent = 0
	}
	s.rewindable = false
	s.parts = nil
	s.size = 0
	s.hash = xxh3.New()
	return held, nil
}

// CopyRange appends the n bytes at offset off of source.
func (s *Stream) CopyRange(source *Contents, off, n int64) error {
	var buf []byte
	for end := off + n; off < end; {
		length := min(end-off, copySize)
		if p := source.partAt(off); p != nil {
			inPlace := source.upload == s.upload && off == s.size && off == p.Offset
			if p.sent && inPlace && p.size <= end-off {
				if err := s.addPart(p); err != nil {
					return err
				}
				s.hash = nil
				off += p.size
				continue
			}
			length = min(length, p.Offset+p.size-off)
		}
		buf = slices.Grow(buf[:0], int(length))[:length]
		if err := source.ReadAt(s.ctx, buf, off); err != nil {
			s.fail(err) // the read may only have been canceled by the failure of a part
			return context.Cause(s.ctx)
		}
		if _, err := s.Write(buf); err != nil {
			return err
		}
		off += length
	}
	return nil
}

// Contents reads one version of an object, or what a Stream held when it was rewound. It is safe for
// concurrent use.
type Contents struct {
	direct *Direct
	object Object

	// These are set instead for the parts of a Stream.
	parts  []*streamPart
	upload *directUpload
}

// Open returns the contents of an object. It performs no I/O.
func (d *Direct) Open(obj Object) *Contents { return &Contents{direct: d, object: obj} }

// partAt returns the part of a Stream that has the byte at off, or nil.
func (c *Contents) partAt(off int64) *streamPart {
	i := sort.Search(len(c.parts), func(i int) bool { return c.parts[i].Offset+c.parts[i].size > off })
	if i == len(c.parts) {
		return nil
	}
	return c.parts[i]
}

// ReadAt fills buf with the bytes at off, which must all exist.
func (c *Contents) ReadAt(ctx context.Context, buf []byte, off int64) error {
	if c.direct != nil {
		return c.download(ctx, buf, off)
	}
	for len(buf) > 0 {
		p := c.partAt(off)
		if p.sent {
			return ErrSent
		}
		inPart := off - p.Offset
		n := copy(buf, p.segments[inPart/segmentSize][inPart%segmentSize:])
		buf = buf[n:]
		off += int64(n)
	}
	return nil
}

func (c *Contents) download(ctx context.Context, buf []byte, off int64) error {
	reads, ctx := errgroup.WithContext(ctx)
	for start := 0; start < len(buf); start += readSize {
		read := func(ctx context.Context) error {
			return c.direct.origin.ReadAt(ctx, c.object, buf[start:min(start+readSize, len(buf))], off+int64(start))
		}
		reads.Go(func() error { return c.direct.step(ctx, read) })
	}
	return reads.Wait()
}
