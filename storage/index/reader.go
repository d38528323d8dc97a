package index

import (
	"context"
	"fmt"
	"io"
	"iter"
	"slices"
	"sync/atomic"
)

const (
	// maxBatch limits the lookups that descend together, and thus the blocks held at once.
	maxBatch = 1024
	// maxReadAhead limits the leaves that a scan reads at once.
	maxReadAhead = 64
	// minMerged is the number of adjacent blocks from which one read is cheaper than several. Such a
	// read has no Checksum, so a remote File has to fetch some bytes around it.
	minMerged = 8
)

// Read is a request to fill Dst with the bytes at Offset.
type Read struct {
	Offset int64
	Dst    []byte
	// Checksum, unless it is zero, is the XXH3 hash that the bytes should have. A File need not check
	// it, but can use it instead of checksums of its own.
	Checksum uint64
}

// A File holds the bytes of an index. Its methods may be called concurrently.
type File interface {
	// Size returns the length of the index in bytes.
	Size(ctx context.Context) (int64, error)
	// Read performs reads that lie within that length, in parallel if it can.
	Read(ctx context.Context, reads []Read) error
}

// Section returns a File for the index in r.
func Section(r *io.SectionReader) File { return section{r} }

type section struct{ r *io.SectionReader }

func (s section) Size(context.Context) (int64, error) { return s.r.Size(), nil }

func (s section) Read(ctx context.Context, reads []Read) error {
	for _, read := range reads {
		if n, err := s.r.ReadAt(read.Dst, read.Offset); n < len(read.Dst) {
			return err
		}
	}
	return ctx.Err()
}

// Reader reads one index. Its errors either wrap [ErrDamaged] or come from the File. It is safe
// for concurrent use.
type Reader struct {
	file      File
	cache     *Cache
	id        uint64 // distinguishes the Reader's blocks in the cache
	readAhead int
	root      atomic.Pointer[block]
	base      atomic.Uint64 // a urlHash, which is set before root
}

var readerIDs atomic.Uint64

// NewReader returns a Reader that keeps blocks in cache, which may be nil. It reads nothing until
// it is used.
func NewReader(file File, cache *Cache) *Reader {
	return &Reader{file: file, cache: cache, id: readerIDs.Add(1), readAhead: maxReadAhead}
}

func (r *Reader) loadRoot(ctx context.Context) (*block, error) {
	if root := r.root.Load(); root != nil {
		return root, nil
	}
	size, err := r.file.Size(ctx)
	if err != nil {
		return nil, err
	}
	if size < footerSize {
		return nil, fmt.Errorf("%w: it has only %d bytes", ErrDamaged, size)
	}
	read := Read{Offset: size - footerSize, Dst: make([]byte, footerSize)}
	if err := r.file.Read(ctx, []Read{read}); err != nil {
		return nil, err
	}
	f, err := decodeFooter(read.Dst, read.Offset)
	if err != nil {
		return nil, err
	}
	blocks, err := r.fetch(ctx, []extent{f.root})
	if err != nil {
		return nil, err
	}
	r.base.Store(uint64(f.base))
	r.root.Store(blocks[0])
	return blocks[0], nil
}

// precedes reports whether e can be the place of a block that is referenced from the given offset.
func (e extent) precedes(offset int64) bool {
	return e.offset >= 0 && e.length > 0 && e.length <= maxBlockSize && e.offset <= offset-int64(e.length)
}

// fetch reads blocks with one call to the file.
func (r *Reader) fetch(ctx context.Context, extents []extent) ([]*block, error) {
	total := 0
	for _, e := range extents {
		total += e.length
	}
	buf := make([]byte, total)
	if err := r.file.Read(ctx, planReads(extents, buf)); err != nil {
		return nil, err
	}
	blocks := make([]*block, len(extents))
	for i, e := range extents {
		b, err := decodeBlock(buf[:e.length], e)
		if err != nil {
			return nil, err
		}
		blocks[i] = b
		buf = buf[e.length:]
	}
	return blocks, nil
}

// planReads returns the reads that fill buf with the concatenation of the extents.
func planReads(extents []extent, buf []byte) (reads []Read) {
	for len(extents) > 0 {
		first := extents[0]
		adjacent := 1
		for adjacent < len(extents) && extents[adjacent-1].end() == extents[adjacent].offset {
			adjacent++
		}
		read := Read{Offset: first.offset}
		if adjacent >= minMerged {
			read.Dst = buf[:extents[adjacent-1].end()-first.offset]
			extents = extents[adjacent:]
		} else {
			read.Dst = buf[:first.length]
			read.Checksum = first.checksum
			extents = extents[1:]
		}
		reads = append(reads, read)
		buf = buf[len(read.Dst):]
	}
	return reads
}

// edge names one child of an inner block.
type edge struct {
	parent *block
	child  int
}

// follow returns the blocks that the edges lead to. It caches leaves in the given class.
func (r *Reader) follow(ctx context.Context, edges []edge, leaves class) ([]*block, error) {
	blocks := make([]*block, len(edges))
	var missing []extent
	waiting := map[extent][]int{}
	for i, e := range edges {
		at := e.parent.children[e.child].extent
		if !at.precedes(e.parent.offset) {
			return nil, malformed(e.parent.offset)
		}
		blocks[i] = r.cache.get(blockID{r.id, at.offset})
		if blocks[i] != nil {
			continue
		}
		if waiting[at] == nil {
			missing = append(missing, at)
		}
		waiting[at] = append(waiting[at], i)
	}
	if len(missing) > 0 {
		fetched, err := r.fetch(ctx, missing)
		if err != nil {
			return nil, err
		}
		for j, b := range fetched {
			r.cache.add(blockID{r.id, b.offset}, b, leaves)
			for _, i := range waiting[missing[j]] {
				blocks[i] = b
			}
		}
	}
	for i, e := range edges {
		if blocks[i].level != e.parent.level-1 {
			return nil, malformed(e.parent.offset)
		}
	}
	return blocks, nil
}

// A search is a lookup on its way from the root to a leaf.
type search struct {
	key      string // if empty, the search is for position
	position int64
	result   *Entry

	block  *block
	before Summary // of the entries that precede block
}

// descend takes all searches to their leaves, with at most one call to the file per level.
func (r *Reader) descend(ctx context.Context, searches []search) error {
	root, err := r.loadRoot(ctx)
	if err != nil {
		return err
	}
	for i := range searches {
		searches[i].block = root
	}
	leaves := r.cache.lookupClass(root.offset) // the root is the last block
	edges := make([]edge, len(searches))
	for range root.level {
		for i := range searches {
			s := &searches[i]
			var child int
			if s.key != "" {
				child = s.block.childForKey(s.key)
			} else {
				child = s.block.childForPosition(s.position - s.before.Objects)
			}
			s.before = s.before.Add(s.block.before[child])
			edges[i] = edge{s.block, child}
		}
		blocks, err := r.follow(ctx, edges, leaves)
		if err != nil {
			return err
		}
		for i, b := range blocks {
			searches[i].block = b
		}
	}
	return nil
}

// find stores the entries that the searches are for. It leaves the result for a missing key alone.
func (r *Reader) find(ctx context.Context, searches []search) error {
	var c leafCursor
	for batch := range slices.Chunk(searches, maxBatch) {
		if err := r.descend(ctx, batch); err != nil {
			return err
		}
		for i := range batch {
			if err := batch[i].finish(&c); err != nil {
				return err
			}
			batch[i].block = nil
		}
	}
	return nil
}

func (s *search) finish(c *leafCursor) error {
	var found bool
	if s.key != "" {
		found = c.seekKey(s.block, s.key) && string(c.key) == s.key
	} else {
		found = c.seekPosition(s.block, s.position-s.before.Objects)
	}
	switch {
	case found:
		*s.result = c.entry()
	case c.failed || s.key == "":
		return malformed(s.block.offset)
	}
	return nil
}

// before summarizes the entries whose keys are less than key.
func (r *Reader) before(ctx context.Context, key string) (Summary, error) {
	if key == "" {
		return Summary{}, nil
	}
	searches := []search{{key: key}}
	if err := r.descend(ctx, searches); err != nil {
		return Summary{}, err
	}
	total := searches[0].before
	var c leafCursor
	c.seek(searches[0].block, 0)
	for c.next() && string(c.key) < key {
		total = total.Add(c.entry().summary(urlHash(r.base.Load())))
	}
	if c.failed {
		return Summary{}, malformed(searches[0].block.offset)
	}
	return total, nil
}

// scan yields the entries with keys in [start, end), in order. An error ends the sequence.
func (r *Reader) scan(ctx context.Context, start, end string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		root, err := r.loadRoot(ctx)
		if err == nil {
			s := scanner{reader: r, start: start, end: end, yield: yield, window: 1}
			err = s.visit(ctx, root)
		}
		if err != nil {
			yield(Entry{}, err)
		}
	}
}

type scanner struct {
	reader     *Reader
	start, end string
	yield      func(Entry, error) bool

	window int // blocks to read at once; it doubles, so that short scans stay cheap
	last   string
	done   bool
}

func (s *scanner) visit(ctx context.Context, b *block) error {
	if b.level == 0 {
		return s.visitLeaf(b)
	}
	next := b.childForKey(s.start)
	last := b.childForKey(s.end)
	for next <= last && !s.done {
		edges := []edge{{b, next}}
		for next++; b.level == 1 && next <= last && len(edges) < s.window; next++ {
			edges = append(edges, edge{b, next})
		}
		blocks, err := s.reader.follow(ctx, edges, passingLeaf)
		if err != nil {
			return err
		}
		for _, child := range blocks {
			if err := s.visit(ctx, child); err != nil || s.done {
				return err
			}
		}
		s.window = min(2*s.window, s.reader.readAhead)
	}
	return nil
}

func (s *scanner) visitLeaf(leaf *block) error {
	var c leafCursor
	for more := c.seekKey(leaf, s.start); more; more = c.next() {
		if string(c.key) < s.start || string(c.key) <= s.last {
			return malformed(leaf.offset)
		}
		e := c.entry()
		s.last = e.Key
		s.done = e.Key >= s.end || !s.yield(e, nil)
		if s.done {
			return nil
		}
	}
	if c.failed {
		return malformed(leaf.offset)
	}
	return nil
}
