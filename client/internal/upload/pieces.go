package upload

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// maxBatches limits the unconfirmed batches of one upload. More would only wait on the holder.
	maxBatches = 4
	// idleTime is how long a piece stays open without chunks. An open piece keeps its holders from being
	// drained, and does not survive the restart of both.
	idleTime = 10 * time.Second
	// minSealTime leaves the leader time to give up on a holder, and to have another pull the piece.
	minSealTime = time.Minute
	// maxFailedNodes limits the failures that an upload remembers.
	maxFailedNodes = 16
)

// A pieceSink stores chunks in pieces, with a go-back-N protocol. It sends batches to the first holder of
// the current piece, and keeps each until it and all earlier ones are confirmed: in the memory of all
// holders. If one fails, it seals the piece after the last confirmed chunk, which makes the leader repair it,
// and sends the other batches to a new piece.
type pieceSink struct {
	ctx       context.Context // that of the upload
	fail      func(error)
	up        *Uploader
	target    *kvdv1.UploadRequest
	chunkSize int
	patience  time.Duration // how long to keep trying without progress

	batches chan *batch
	drains  chan struct{}
	seals   sync.WaitGroup  // those that the commit needs
	tasks   *sync.WaitGroup // all goroutines
	attempt atomic.Uint64

	failedMu sync.Mutex
	failed   []uint64 // node IDs

	// These fields belong to run.
	unconfirmed  []*batch
	flights      []*flight  // cover the unconfirmed chunks, in order
	current      *openPiece // has room for the next chunk; may be nil
	ahead        *opening   // follows the last piece that has chunks; may be nil
	failingSince time.Time  // zero after progress
	delays       backoff.Backoff
}

// A batch is the contents of one buffer.
type batch struct {
	buf       *buffer
	first     int64 // the index of its first chunk
	last      bool  // no chunks are expected to follow
	release   func(error)
	confirmed int // bytes
}

// An openPiece is a piece that has not been sealed.
type openPiece struct {
	*kvdv1.Piece
	sent      int      // chunks
	checksums []uint64 // of the confirmed chunks
	size      int64    // of those, in bytes
}

// A flight is a request with those chunks of a batch that are in one piece.
type flight struct {
	piece  *openPiece
	batch  *batch
	chunks *kvdv1.ChunkBatch
	cancel context.CancelFunc

	done    chan struct{} // closed once these fields are set
	err     error
	culprit uint64 // the node that has caused err
}

// An opening is a request for a piece that is not needed yet.
type opening struct {
	cancel context.CancelFunc

	done  chan struct{} // closed once these fields are set
	piece *openPiece
	err   error
}

func newPieceSink(u *Upload) *pieceSink {
	s := &pieceSink{
		ctx:       u.ctx,
		fail:      u.fail,
		up:        u.up,
		target:    u.target,
		chunkSize: u.own.ChunkSize,
		patience:  u.patience(),
		batches:   make(chan *batch),
		drains:    make(chan struct{}),
		tasks:     &u.tasks,
		delays:    backoff.Backoff{Min: 10 * time.Millisecond, Max: time.Second},
	}
	s.tasks.Go(s.run)
	return s
}

func (s *pieceSink) newBuffer(first int64) *buffer {
	return s.up.holders.newBuffer(s.ctx, int(layout.RunChunks-first%layout.RunChunks)*s.chunkSize)
}

func (s *pieceSink) store(first int64, buf *buffer, last bool, release func(error)) {
	if buf.loan == nil {
		buf.share()
	}
	b := &batch{buf: buf, first: first, last: last, release: release}
	select {
	case s.batches <- b:
	case <-s.ctx.Done():
		b.free(s.ctx.Err())
	}
}

func (b *batch) free(err error) {
	b.buf.free()
	b.release(err)
}

func (s *pieceSink) drain() {
	// The first value has run end the pieces, and it takes the second once it has.
	for range 2 {
		select {
		case s.drains <- struct{}{}:
		case <-s.ctx.Done():
			return
		}
	}
	s.seals.Wait()
}

// run handles events until the upload ends.
func (s *pieceSink) run() {
	for s.ctx.Err() == nil {
		if err := s.step(); err != nil {
			s.fail(err)
		}
	}
	s.cancelFlights()
	for _, b := range s.unconfirmed {
		b.free(s.ctx.Err())
	}
}

func (s *pieceSink) step() error {
	batches, drains := s.batches, s.drains
	var answered <-chan struct{}
	var idle <-chan time.Time
	if len(s.unconfirmed) == maxBatches {
		batches = nil
	}
	if len(s.flights) > 0 {
		answered = s.flights[0].done
		drains = nil
		// An answer goes first, because sending a batch can wait for a new piece.
		select {
		case <-answered:
			batches = nil
		default:
		}
	} else if s.current != nil || s.ahead != nil {
		idle = time.After(idleTime)
	}
	select {
	case b := <-batches:
		s.unconfirmed = append(s.unconfirmed, b)
		return s.send(b)
	case <-answered:
		if s.flights[0].err != nil {
			return s.goBack(s.flights[0])
		}
		s.confirmFirst()
	case <-drains:
		s.endPieces()
	case <-idle:
		s.endPieces()
	case <-s.ctx.Done():
	}
	return nil
}

func (s *pieceSink) chunksIn(bytes int) int { return (bytes + s.chunkSize - 1) / s.chunkSize }

// send starts the flights for the unconfirmed chunks of a batch.
func (s *pieceSink) send(b *batch) error {
	for offset := b.confirmed; offset < len(b.buf.data); {
		first := b.first + int64(offset/s.chunkSize)
		left := len(b.buf.data) - offset
		expected := 0
		if b.last {
			expected = s.chunksIn(left)
		}
		p, err := s.pieceFor(first, expected)
		if err != nil {
			return err
		}
		capacity := int(p.GetMaxChunks())
		size := min(left, (capacity-p.sent)*s.chunkSize)
		s.startFlight(p, b, first, offset, size)
		offset += size
		p.sent += s.chunksIn(size)
		s.current = p
		if p.sent == capacity {
			s.current = nil
		}
		if !b.last && s.ahead == nil && 2*p.sent > capacity {
			s.openAhead(p.GetFirstChunk() + int64(capacity))
		}
	}
	return nil
}

// pieceFor returns the piece for the next chunk. expected is how many are left, or zero if that is unknown.
func (s *pieceSink) pieceFor(first int64, expected int) (*openPiece, error) {
	if s.current != nil {
		return s.current, nil
	}
	if o := s.ahead; o != nil {
		s.ahead = nil
		<-o.done
		return o.piece, o.err
	}
	return s.open(s.ctx, first, expected)
}

func (s *pieceSink) openAhead(first int64) {
	ctx, cancel := context.WithCancel(s.ctx)
	o := &opening{cancel: cancel, done: make(chan struct{})}
	s.ahead = o
	s.tasks.Go(func() {
		defer close(o.done)
		defer cancel()
		o.piece, o.err = s.open(ctx, first, 0)
	})
}

func (s *pieceSink) open(ctx context.Context, first int64, maxChunks int) (*openPiece, error) {
	ctx, cancel := context.WithTimeout(ctx, s.patience)
	defer cancel()
	local := s.up.holders.local(ctx)
	var resp *kvdv1.PieceResponse
	err := s.up.CallLeader(ctx, s.shard(), func(ctx context.Context, r *conn.Remote) (err error) {
		resp, err = r.Pieces.Open(ctx, &kvdv1.OpenPieceRequest{
			NamespaceId: s.target.GetNamespaceId(),
			Key:         s.target.GetKey(),
			UploadId:    s.target.GetId(),
			FirstChunk:  first,
			ChunkSize:   uint32(s.chunkSize),
			MaxChunks:   uint32(maxChunks),
			Attempt:     s.attempt.Add(1),
			LocalNodes:  local,
			FailedNodes: s.failedNodes(),
		})
		return conn.Idempotent(conn.FromRPC(r.Addr, err))
	})
	if err == nil {
		err = pieceError(resp, first)
	}
	if err != nil {
		return nil, err
	}
	if p := resp.GetPiece(); p.GetFirstChunk() != first || p.GetMaxChunks() == 0 || len(p.GetCopies()) == 0 {
		return nil, fmt.Errorf("%w: node returned an invalid piece", conn.ErrIncompatible)
	}
	return &openPiece{Piece: resp.GetPiece()}, nil
}

func (s *pieceSink) shard() uint32 { return layout.ValueID(s.target.GetId()).Shard() }

func pieceError(resp *kvdv1.PieceResponse, first int64) error {
	switch resp.GetOutcome() {
	case kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED:
		return nil
	case kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED:
		return ErrExpired
	case kvdv1.WriteOutcome_WRITE_OUTCOME_INCOMPLETE:
		return ErrIncomplete
	}
	return fmt.Errorf("%w: the piece at chunk %d has the outcome %v", conn.ErrIncompatible, first, resp.GetOutcome())
}

func (s *pieceSink) startFlight(p *openPiece, b *batch, first int64, offset, size int) {
	holder := p.GetCopies()[0]
	ctx, cancel := context.WithCancel(s.ctx)
	f := &flight{piece: p, batch: b, cancel: cancel, done: make(chan struct{}), culprit: holder.GetNodeId()}
	f.chunks = &kvdv1.ChunkBatch{
		NamespaceId: s.target.GetNamespaceId(),
		CopyId:      holder.GetId(),
		FirstChunk:  first,
		Size:        uint32(size),
	}
	s.flights = append(s.flights, f)
	s.tasks.Go(func() {
		defer close(f.done)
		defer cancel()
		for chunk := range slices.Chunk(b.buf.data[offset:][:size], s.chunkSize) {
			f.chunks.Checksums = append(f.chunks.Checksums, layout.ValueSum(chunk))
		}
		var resp *kvdv1.WriteChunksResponse
		resp, f.err = s.up.holders.write(ctx, holder.GetNodeId(), f.chunks, b.buf, offset)
		if f.err == nil && resp.GetFailedNode() != 0 {
			f.culprit = resp.GetFailedNode()
			f.err = errors.New(resp.GetFailure())
		}
	})
}

// confirmFirst retires the first flight, which has succeeded.
func (s *pieceSink) confirmFirst() {
	f := s.flights[0]
	s.flights = s.flights[1:]
	s.failingSince = time.Time{}
	s.delays.Reset()

	p := f.piece
	p.checksums = append(p.checksums, f.chunks.GetChecksums()...)
	p.size += int64(f.chunks.GetSize())
	if len(p.checksums) == int(p.GetMaxChunks()) {
		s.seal(p)
	}
	f.batch.confirmed += int(f.chunks.GetSize())
	if f.batch.confirmed == len(f.batch.buf.data) {
		s.unconfirmed = s.unconfirmed[1:]
		f.batch.free(nil)
	}
}

// goBack sends all unconfirmed chunks to new pieces, after a flight has failed.
func (s *pieceSink) goBack(failed *flight) error {
	if s.failingSince.IsZero() {
		s.failingSince = time.Now()
	}
	switch {
	case s.ctx.Err() != nil:
		return nil
	case s.up.holders.permanent(failed.err):
		return fmt.Errorf("upload: %w", failed.err)
	case time.Since(s.failingSince) > s.patience:
		return fmt.Errorf("upload: %w: no nodes have stored any of the value for %v; node %d failed last: %v",
			conn.ErrUnavailable, s.patience, failed.culprit, failed.err)
	}
	s.addFailedNode(failed.culprit)
	s.cancelFlights()
	s.endPieces()
	if !syncutil.Sleep(s.ctx, s.delays.Next()) {
		return nil
	}
	for _, b := range s.unconfirmed {
		if err := s.send(b); err != nil {
			return err
		}
	}
	return nil
}

func (s *pieceSink) cancelFlights() {
	for _, f := range s.flights {
		f.cancel()
	}
	for _, f := range s.flights {
		<-f.done
	}
}

// endPieces seals all open pieces. No flight may be running.
func (s *pieceSink) endPieces() {
	var pieces []*openPiece
	for _, f := range s.flights {
		pieces = append(pieces, f.piece)
	}
	pieces = append(pieces, s.current)
	if s.ahead != nil {
		// Another attempt of this request could replace the next piece that begins at the same chunk.
		s.ahead.cancel()
		<-s.ahead.done
		pieces = append(pieces, s.ahead.piece)
	}
	s.flights = nil
	s.current = nil
	s.ahead = nil
	for _, p := range slices.Compact(pieces) {
		if p != nil {
			s.seal(p)
		}
	}
}

// seal ends a piece after its confirmed chunks, in the background. That discards a piece without any.
func (s *pieceSink) seal(p *openPiece) {
	req := &kvdv1.SealPieceRequest{
		NamespaceId: s.target.GetNamespaceId(),
		Key:         s.target.GetKey(),
		UploadId:    s.target.GetId(),
		FirstChunk:  p.GetFirstChunk(),
		Attempt:     p.GetAttempt(),
		Size:        p.size,
		Checksum:    layout.PieceSum(p.checksums),
		FailedNodes: s.failedNodes(),
	}
	seal := func() error {
		ctx, cancel := context.WithTimeout(s.ctx, max(s.patience, minSealTime))
		defer cancel()
		var resp *kvdv1.PieceResponse
		err := s.up.CallLeader(ctx, s.shard(), func(ctx context.Context, r *conn.Remote) (err error) {
			resp, err = r.Pieces.Seal(ctx, req)
			return conn.Idempotent(conn.FromRPC(r.Addr, err))
		})
		if err != nil {
			return err
		}
		return pieceError(resp, p.GetFirstChunk())
	}
	if p.size == 0 {
		s.tasks.Go(func() { _ = seal() }) // the end of the upload discards it too
		return
	}
	s.seals.Add(1)
	s.tasks.Go(func() {
		defer s.seals.Done()
		if err := seal(); err != nil {
			s.fail(err)
		}
	})
}

func (s *pieceSink) failedNodes() []uint64 {
	s.failedMu.Lock()
	defer s.failedMu.Unlock()
	return slices.Clone(s.failed)
}

func (s *pieceSink) addFailedNode(node uint64) {
	s.failedMu.Lock()
	defer s.failedMu.Unlock()
	s.failed = append(slices.DeleteFunc(s.failed, func(other uint64) bool { return other == node }), node)
	s.failed = s.failed[max(0, len(s.failed)-maxFailedNodes):]
}
