package direct

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sort"
	"sync"

	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// Errors from a Stream can also wrap one of these.
var (
	// ErrSent means that bytes can be neither read nor changed, because they are in a part of an
	// unfinished upload.
	ErrSent = errors.New("that part of the file has already been sent to the bucket; " +
		"to seek back in a large file, mount with a --rewrite-size above the file's size and enough free space " +
		`in --spool-dir, or open it for both reading and writing, as with mode "w+b"`)
	// ErrTooLarge means that an object would exceed the limit of the stores.
	ErrTooLarge = fmt.Errorf("an object can have at most %d TiB, or about 1 TiB if its size is not known in advance; "+
		"split the file", layout.MaxWriteBackSize>>40)
)

// MaxUploads is how often a direct writer uploads an object before it returns [origin.ErrOvertaken] or
// [origin.ErrNoUpload]. Of the writers that compete for a key, one succeeds each time, so this many can save the same
// file at once.
const MaxUploads = 16

// RepeatUpload calls write until the store no longer demands another upload, but at most [MaxUploads] times.
// It is for callers that can produce an object's bytes again, which a [Stream] usually cannot.
func RepeatUpload(write func() error) error {
	err := write()
	for uploads := 1; uploads < MaxUploads && needsUpload(err); uploads++ {
		err = write()
	}
	return err
}

// needsUpload reports whether a write has failed without effect, and in a way that another upload would cure.
func needsUpload(err error) bool {
	return errors.Is(err, origin.ErrOvertaken) || errors.Is(err, origin.ErrNoUpload)
}

const (
	// An object is downloaded through a buffer of up to copySize bytes, with requests of readSize in
	// parallel.
	copySize = 64 << 20
	readSize = 4 << 20

	// Some stores, such as R2, need all parts but the last to be equal. The first minEqualParts are, which
	// hold at least 64 GiB. The rest start at largePartSize, and double after every partsPerDoubling to make
	// room for 1.2 TiB.
	minEqualParts    = 8192
	largePartSize    = 64 << 20
	partsPerDoubling = 300
)

// A partLayout gives the sizes of a Stream's parts.
type partLayout struct {
	equalSize  int64
	equalParts int
	firstSize  int64 // if not zero, it replaces equalSize for the first part
}

// layoutFor returns the layout for an object of the expected size, which is zero if it is unknown.
func layoutFor(size int64) partLayout {
	partSize := origin.PartSize(size)
	return partLayout{equalSize: partSize, equalParts: max(minEqualParts, int(size/partSize)+1)}
}

// appendLayout returns a layout whose first parts hold an object of at least PartSize(0) bytes, but for
// less than a byte each. A part cannot mix copied bytes with new ones, so that rest must be downloaded.
// The object can double before the parts run out.
func appendLayout(size int64) partLayout {
	parts := size / origin.PartSize(3*size)
	return partLayout{equalSize: size / parts, equalParts: minEqualParts}
}

// partSize returns the size in bytes of a part that is not the last.
func (l partLayout) partSize(number int) int64 {
	if number == 1 {
		return cmp.Or(l.firstSize, l.equalSize)
	}
	if number <= l.equalParts {
		return l.equalSize
	}
	doublings := (number - l.equalParts - 1) / partsPerDoubling
	return max(l.equalSize, largePartSize<<doublings)
}

// A streamPart is a part of a Stream.
type streamPart struct {
	origin.SizedPart
	capacity int64
	sent     bool       // its upload has begun, and sets Tag when it ends
	buffer   partBuffer // belongs to that upload once the part is sent
	// source, if set, has the part's bytes at the same offset. The store copies them only when the upload
	// is completed, so until then they can be read and changed. A Stream's parts have one source.
	source *origin.Object
	// spooled, if set, has the part's bytes at the same offset. They were sent to an upload that has been
	// aborted.
	spooled *sentSpool
}

// partAt returns the part that has the byte at off, or nil.
func partAt(parts []*streamPart, off int64) *streamPart {
	i := sort.Search(len(parts), func(i int) bool { return parts[i].Offset+parts[i].Size > off })
	if i == len(parts) {
		return nil
	}
	return parts[i]
}

// A Stream writes an object in bounded memory. It is not safe for concurrent use.
// After an error, it can only be aborted.
//
// It sends each part when the next one begins. The exception is the first, which is held back
// until Commit, because many file formats have a header that is filled in last. An object of up to
// two parts therefore takes one request.
type Stream struct {
	direct     *Direct
	callerCtx  context.Context
	ctx        context.Context // also ends when a part fails
	fail       context.CancelCauseFunc
	write      origin.Write
	rewindable bool

	layout     partLayout
	parts      []*streamPart
	rewound    []*streamPart // the parts that Rewind has returned
	size       int64
	hash       *xxh3.Hasher // of the bytes from hashOffset on; nil if some have not passed through Write
	hashOffset int64

	upload    *directUpload // nil until a part is sent
	sentParts map[int]bool  // the numbers of the parts in upload
	spool     *sentSpool    // of the parts in upload; nil if the Stream keeps none
	window    *semaphore.Weighted
	sending   sync.WaitGroup
	tempKeys  []string // of the temporary objects that may exist
}

// StreamOptions say what the caller knows in advance about a [Stream].
type StreamOptions struct {
	// Size is the expected length in bytes, or zero. Parts are equal up to that length.
	Size int64
	// A bucket does not return the parts of an upload, and completes it only under the key that it was
	// created for. If Rewindable is set, they therefore go to a temporary object, which [Stream.Rewind]
	// can read, and which Commit must otherwise copy. A directory's Streams are always rewindable, at no
	// cost.
	Rewindable bool
}

// Create returns a Stream for w. The caller must call Abort, even after Commit. ctx covers the whole
// write.
func (d *Direct) Create(ctx context.Context, w origin.Write, opts StreamOptions) *Stream {
	s := &Stream{
		direct:     d,
		callerCtx:  ctx,
		write:      w,
		rewindable: opts.Rewindable,
		layout:     layoutFor(opts.Size),
		hash:       xxh3.New(),
		sentParts:  map[int]bool{},
		window:     semaphore.NewWeighted(d.cfg.Window),
	}
	s.ctx, s.fail = context.WithCancelCause(ctx)
	return s
}

// Size returns the length in bytes of the object so far.
func (s *Stream) Size() int64 { return s.size }

// Digest returns the [layout.Digest] of the object from an offset to its end, or zero if it is unknown.
// The offset is the number of bytes that the store copies, which the Stream never sees.
func (s *Stream) Digest() (offset int64, digest [16]byte) {
	onlyCopies := s.hashOffset > 0 && s.hashOffset == s.size
	if s.hash == nil || onlyCopies {
		return 0, [16]byte{}
	}
	return s.hashOffset, s.hash.Sum128().Bytes()
}

// Write implements [io.Writer]. It blocks while the window is full.
func (s *Stream) Write(data []byte) (n int, err error) {
	if int64(len(data)) > layout.MaxWriteBackSize-s.size {
		return 0, ErrTooLarge
	}
	for n < len(data) {
		if s.endsWithFullPart() {
			if err := s.addPart(s.nextPart()); err != nil {
				return n, err
			}
		}
		p := s.lastPart()
		filled := int(min(int64(len(data)-n), p.capacity-p.Size))
		if err := p.buffer.write(data[n : n+filled]); err != nil {
			return n, err
		}
		p.Size += int64(filled)
		if s.hash != nil {
			_, _ = s.hash.Write(data[n : n+filled])
		}
		s.size += int64(filled)
		n += filled
	}
	return n, context.Cause(s.ctx)
}

func (s *Stream) lastPart() *streamPart { return s.parts[len(s.parts)-1] }

// endsWithFullPart reports whether the next byte begins a part.
func (s *Stream) endsWithFullPart() bool {
	return len(s.parts) == 0 || s.lastPart().Size == s.lastPart().capacity
}

// nextPart returns an empty part that can follow the last.
func (s *Stream) nextPart() *streamPart {
	p := &streamPart{}
	p.Part = origin.Part{Number: len(s.parts) + 1, Offset: s.size}
	p.capacity = s.layout.partSize(p.Number)
	p.buffer = partBuffer{budget: s.direct.unsent, spoolDir: s.direct.cfg.SpoolDir, mayBeSmall: s.size == 0}
	if p.Number > 1 && !s.parts[0].sent && s.parts[0].source == nil {
		p.buffer.heldBack = &s.parts[0].buffer
	}
	return p
}

// addCopies makes an empty Stream begin with a server-side copy of the first n bytes of source.
func (s *Stream) addCopies(source origin.Object, n int64) {
	for _, copied := range s.direct.origin.DivideCopy(n, s.layout.equalSize) {
		p := s.nextPart()
		p.Size = copied.Size
		p.capacity = copied.Size
		p.source = &source
		s.parts = append(s.parts, p)
		s.size += p.Size
	}
	s.write.CopiesParts = true
	s.hashOffset = s.size
}

// addPart adds a part after the last, which must be full.
func (s *Stream) addPart(p *streamPart) error {
	if p.Number > origin.MaxParts {
		return ErrTooLarge
	}
	if len(s.parts) > 1 && s.lastPart().source == nil {
		if err := s.send(s.lastPart()); err != nil {
			return err
		}
	}
	s.parts = append(s.parts, p)
	s.size += p.Size
	return nil
}

// beginUpload creates the upload, unless it exists.
func (s *Stream) beginUpload() (err error) {
	if s.upload != nil {
		return nil
	}
	w := s.write
	switch {
	case !s.direct.inBucket():
	case s.rewindable:
		w = s.newTemp()
	case s.spool == nil:
		s.spool = &sentSpool{dir: s.direct.cfg.SpoolDir, limit: s.direct.cfg.RewriteSize}
	}
	s.upload, err = s.direct.createUpload(s.ctx, w)
	return err
}

// send begins the upload of a part, unless it has begun.
func (s *Stream) send(p *streamPart) error {
	if p.sent {
		return nil
	}
	if s.sentParts[p.Number] {
		return ErrSent // a late request with the part's earlier bytes could replace these
	}
	if err := s.beginUpload(); err != nil {
		return err
	}
	release, err := s.reserve(p.Size)
	if err != nil {
		return context.Cause(s.ctx)
	}
	p.buffer.uncharge()
	p.sent = true
	s.sentParts[p.Number] = true
	s.sending.Go(func() {
		defer release()
		defer p.buffer.free()
		if err := s.transfer(p); err != nil {
			s.fail(err)
		} else if s.spool != nil && p.spooled == nil {
			s.spool.add(p)
		}
	})
	return context.Cause(s.ctx)
}

// reserve waits until a part of the given size may be in flight.
func (s *Stream) reserve(size int64) (release func(), err error) {
	n := min(size, s.direct.cfg.Window) // no more of a part can be in memory
	if err := s.window.Acquire(s.ctx, n); err != nil {
		return nil, err
	}
	if err := s.direct.inFlight.Acquire(s.ctx, n); err != nil {
		s.window.Release(n)
		return nil, err
	}
	return func() {
		s.direct.inFlight.Release(n)
		s.window.Release(n)
	}, nil
}

// transfer uploads a part, which it first downloads if it has a source.
func (s *Stream) transfer(p *streamPart) (err error) {
	if p.source != nil {
		buf := make([]byte, min(p.Size, readSize))
		if err := s.direct.Open(*p.source).copyTo(s.ctx, p.buffer.write, buf, p.Offset, p.Size); err != nil {
			return err
		}
		p.buffer.uncharge()
	}
	data := contentOf(p)
	if p.spooled != nil {
		data = p.spooled.contentOf(p)
	}
	p.Tag, err = s.upload.putPart(s.ctx, p.Part, data)
	return err
}

// copyParts has the store copy the parts that have a source. If it refuses, they remain to be sent.
func (s *Stream) copyParts() error {
	var source *origin.Object
	var copies []*origin.SizedPart
	for _, p := range s.parts {
		if p.source != nil {
			source = p.source
			copies = append(copies, &p.SizedPart)
		}
	}
	if source == nil {
		return nil
	}
	if err := s.beginUpload(); err != nil {
		return err
	}
	err := s.upload.copyParts(s.ctx, *source, copies)
	if errors.Is(err, origin.ErrUnavailable) || s.ctx.Err() != nil {
		return cmp.Or(context.Cause(s.ctx), err)
	}
	// A store that cannot copy may give any reason, even that the source has changed.
	if err != nil && s.direct.inBucket() && !errors.Is(err, origin.ErrChanged) {
		s.direct.copyWarning.Do(func() {
			s.direct.cfg.Logger.Warn("the store refuses to copy an object, so kvd downloads and uploads it", "err", err)
		})
	}
	for _, p := range copies {
		s.parts[p.Number-1].sent = err == nil
	}
	return nil
}

// newTemp returns the Write of a temporary object, which is encrypted like the final one.
func (s *Stream) newTemp() origin.Write {
	w := origin.Write{Key: origin.NewTempKey(), Headers: maps.Clone(s.write.Headers), CopiesParts: s.write.CopiesParts}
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

// sendRemaining returns when the upload has all parts.
func (s *Stream) sendRemaining() error {
	if err := s.copyParts(); err != nil {
		return err
	}
	for _, p := range s.parts {
		if err := s.send(p); err != nil {
			return err
		}
	}
	return s.wait()
}

// complete sends the remaining parts and completes the upload.
func (s *Stream) complete() (origin.Object, error) {
	err := s.sendRemaining()
	if errors.Is(err, origin.ErrChanged) && s.write.Approve != nil {
		// The source of an append is the key itself, so its change is a conflict.
		err = cmp.Or(s.direct.checkCondition(s.callerCtx, s.write), err)
	}
	if err != nil {
		return origin.Object{}, err
	}
	parts := make([]origin.Part, len(s.parts))
	for i, p := range s.parts {
		parts[i] = p.Part
	}
	version, err := s.upload.complete(s.ctx, parts)
	return origin.Object{Key: s.upload.write.Key, Version: version, Size: s.size}, err
}

// Commit makes the object visible, and returns its version. It returns [origin.ErrOvertaken] or [origin.ErrNoUpload] if
// the store demands another upload, and the Stream no longer has the bytes for one. If the writer that has
// overtaken it has also broken its condition, it returns the error of Write.Approve instead.
func (s *Stream) Commit() (version string, err error) {
	hasCopies := slices.ContainsFunc(s.parts, func(p *streamPart) bool { return p.source != nil })
	if !s.hasSent() && !hasCopies {
		return s.direct.put(s.ctx, s.write, contentOf(s.parts...))
	}
	s.rewindable = false // an upload that begins now needs no temporary object
	obj, err := s.complete()
	for uploads := 1; uploads < MaxUploads && s.canResend(err); uploads++ {
		s.abortUpload()
		obj, err = s.complete()
	}
	if errors.Is(err, origin.ErrOvertaken) {
		return "", s.explainOvertaken(err)
	}
	if err != nil || obj.Key == s.write.Key {
		return obj.Version, err
	}
	return s.direct.Copy(s.ctx, s.write, obj)
}

// explainOvertaken returns the error for an upload that another writer has overtaken. The condition may
// still hold, for example if that writer has created the key and deleted it again.
func (s *Stream) explainOvertaken(err error) error {
	if s.write.Approve != nil {
		if err := s.direct.checkCondition(s.callerCtx, s.write); err != nil {
			return err
		}
	}
	return fmt.Errorf("%w; write the file again, and let only one process write it at a time", err)
}

// canResend reports whether a completion has failed in a way that another upload would cure, and the
// Stream can produce all parts again.
func (s *Stream) canResend(err error) bool {
	if !needsUpload(err) || s.ctx.Err() != nil {
		return false
	}
	hasOwnBytes := slices.ContainsFunc(s.parts, func(p *streamPart) bool { return p.source == nil })
	return !hasOwnBytes || s.spool.isComplete()
}

// Abort releases the Stream's memory, and removes all that it has written except a committed object.
func (s *Stream) Abort() {
	s.fail(context.Canceled)
	s.sending.Wait()
	s.spool.discard()
	for _, p := range slices.Concat(s.parts, s.rewound) {
		p.buffer.free()
		p.spooled.discard()
	}
	s.rewound = nil
	s.parts = nil
	if s.upload != nil {
		s.upload.abort()
	}
	for _, key := range s.tempKeys {
		w := s.direct.prepare(origin.Write{Key: key})
		s.direct.cleanUp(func(ctx context.Context) error { return s.direct.origin.Delete(ctx, w) })
	}
	s.tempKeys = nil
}

// Rewind empties the Stream and returns what it held, which is valid until Abort. Unless the Stream
// was rewindable or is within Config.RewriteSize, the parts that it has sent can only be passed
// to CopyRange, for the same offsets. A bucket's Stream is not rewindable afterwards.
func (s *Stream) Rewind() (*Contents, error) {
	if err := s.wait(); err != nil {
		return nil, err
	}
	if s.spool.isComplete() {
		s.abortUpload()
	}
	s.spool = nil // the next upload gets its own, since the parts at these offsets may change
	held := &Contents{direct: s.direct, parts: s.parts, stream: s}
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
		clear(s.sentParts)
	}
	if s.upload != nil && s.hasSent() {
		// The sent parts must keep their offsets, even if the copy of a whole object is rewritten.
		s.layout.firstSize = s.parts[0].capacity
	}
	s.rewindable = false
	s.rewound = append(s.rewound, s.parts...)
	s.parts = nil
	s.size = 0
	s.hash = xxh3.New()
	s.hashOffset = 0
	return held, nil
}

// abortUpload leaves the sent parts to s.spool, which must have all that lack a source. The next upload
// sends them again. Replacing them in this upload would be unsafe, because a late request could restore them.
func (s *Stream) abortUpload() {
	for _, p := range s.parts {
		if p.sent && p.source == nil {
			p.spooled = s.spool
		}
		p.sent = false
	}
	s.upload.abort()
	s.upload = nil
	clear(s.sentParts)
}

// CopyRange appends the n bytes at offset off of source. If the Stream begins with all of a large object,
// the store copies that at Commit, so it must not change until then.
func (s *Stream) CopyRange(source *Contents, off, n int64) error {
	end := off + n
	isWholeObject := source.stream == nil && n == source.object.Size
	// A smaller object is written with one request, whose condition more stores enforce than a completion's.
	if isWholeObject && n >= 2*origin.PartSize(0) && s.size == 0 && s.upload == nil {
		s.layout = appendLayout(n)
		off = n
		if s.direct.origin.CopiesRanges() {
			off -= n % s.layout.equalSize
		}
		s.addCopies(source.object, off)
	}
	for off < end {
		length := end - off
		p := partAt(source.parts, off)
		if p != nil {
			length = min(length, p.Offset+p.Size-off)
		}
		var err error
		if source.stream == s && length == p.Size && s.canKeep(p) {
			s.hash = nil
			err = s.addPart(p)
		} else {
			err = s.writeRange(source, off, length)
		}
		if err != nil {
			return err
		}
		off += length
	}
	return nil
}

// canKeep reports whether the store has the bytes of a part from before a Rewind, and that part is next.
func (s *Stream) canKeep(p *streamPart) bool {
	isNext := s.endsWithFullPart() && p.Number == len(s.parts)+1 && p.Offset == s.size
	return isNext && (p.sent || p.source != nil)
}

// writeRange reads the n bytes at offset off of source, and writes them.
func (s *Stream) writeRange(source *Contents, off, n int64) error {
	size := min(n, copySize, max(s.direct.cfg.Window/2, segmentSize))
	if s.direct.unsent.TryAcquire(size) {
		defer s.direct.unsent.Release(size)
	} else {
		size = min(size, segmentSize)
	}
	write := func(data []byte) error {
		_, err := s.Write(data)
		return err
	}
	if err := source.copyTo(s.ctx, write, make([]byte, size), off, n); err != nil {
		s.fail(err) // a read may only have been canceled by the failure of a part
	}
	return context.Cause(s.ctx)
}

// Contents reads one version of an object, or what a Stream held when it was rewound. It is safe for
// concurrent use.
type Contents struct {
	direct *Direct
	object origin.Object

	// These are set instead of object for the parts of a Stream.
	parts  []*streamPart
	stream *Stream
}

// Open returns the contents of an object. It performs no I/O.
func (d *Direct) Open(obj origin.Object) *Contents { return &Contents{direct: d, object: obj} }

// copyTo passes the n bytes at off to write, through buf.
func (c *Contents) copyTo(ctx context.Context, write func([]byte) error, buf []byte, off, n int64) error {
	for end := off + n; off < end; off += int64(len(buf)) {
		buf = buf[:min(int64(len(buf)), end-off)]
		if err := c.ReadAt(ctx, buf, off); err != nil {
			return err
		}
		if err := write(buf); err != nil {
			return err
		}
	}
	return nil
}

// ReadAt fills buf with the bytes at off, which must all exist.
func (c *Contents) ReadAt(ctx context.Context, buf []byte, off int64) error {
	if c.stream == nil {
		return c.download(ctx, buf, off)
	}
	for len(buf) > 0 {
		n, err := c.readPart(ctx, buf, off)
		if err != nil {
			return err
		}
		buf = buf[n:]
		off += int64(n)
	}
	return nil
}

// readPart reads at least one byte from the part that has the byte at off.
func (c *Contents) readPart(ctx context.Context, buf []byte, off int64) (int, error) {
	p := partAt(c.parts, off)
	switch {
	case p.source != nil:
		n := min(int64(len(buf)), p.Offset+p.Size-off)
		return int(n), c.direct.Open(*p.source).download(ctx, buf[:n], off)
	case p.spooled != nil:
		n := min(int64(len(buf)), p.Offset+p.Size-off)
		return int(n), p.spooled.readAt(buf[:n], off)
	case p.sent:
		return 0, ErrSent
	}
	data, err := p.buffer.from(off - p.Offset)
	return copy(buf, data), err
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
