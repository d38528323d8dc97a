package blob

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// maxBatches limits the number of one blob's batches that are sent and not yet confirmed.
	// More batches would only queue at the holder.
	maxBatches = 4
	// idleTime is how long a piece stays open while no chunks are written. The piece is then
	// sealed, because an open piece keeps its holders from being drained, and is lost if both
	// restart.
	idleTime = 10 * time.Second
	// minSealTime is the shortest timeout for sealing a piece. It leaves the shard's leader time to
	// give up on a holder and to have another node pull the piece.
	minSealTime = time.Minute
	// maxFailedNodes limits the number of failed nodes that a Writer remembers and asks the leader
	// to avoid.
	maxFailedNodes = 16
	// roomTimeouts is the number of timeouts for which a request waits while earlier writes fill the
	// nodes' drives. One would not do: a timeout is as long as the grace period for which the nodes
	// keep an evicted or deleted value, and that begins only after the value's upload.
	roomTimeouts = 3
)

// A pieceSink stores a blob's chunks in pieces. A piece is a run of consecutive chunks that two
// nodes, its holders, store as files. The sink asks the leader of the blob's shard to open each
// piece, and sends batches of chunks to the piece's first holder, which forwards them to the
// second.
//
// The protocol is go-back-N. A batch is confirmed once it and all earlier batches are in the memory
// of all holders, and the sink keeps the batch until then. If a request fails, the sink seals the
// piece after its last confirmed chunk, which makes the leader replace any missing copy. It then
// sends all unconfirmed chunks to a new piece. It also leaves slow holders (slow.go).
type pieceSink struct {
	ctx          context.Context // the Writer's context
	fail         func(error)
	client       *Client
	target       *kvdv1.BlobRequest
	chunkSize    int
	retryTimeout time.Duration // how long to keep retrying without progress

	batches chan *batch
	drains  chan struct{}
	seals   sync.WaitGroup  // counts the running Seal requests that must succeed before the commit
	tasks   *sync.WaitGroup // counts all goroutines of the sink
	attempt atomic.Uint64
	// slowTimer is restarted when the sink begins to wait for flights, and whenever one succeeds.
	slowTimer *time.Timer

	failedMu sync.Mutex
	failed   []uint64 // the IDs of the nodes to which a write has failed

	// Only the goroutine that executes pieceSink.run uses the fields below.
	unconfirmed  []*batch
	flights      []*flight  // the requests for the unconfirmed chunks, in order
	current      *openPiece // the open piece that has room for the next chunk, or nil
	ahead        *opening   // the request that opens the next piece in advance, or nil
	failingSince time.Time  // when writes began to fail, or zero after a success
	delays       backoff.Backoff
	// ending means that the open pieces are sealed as soon as the flights have ended, because a
	// holder is slow or about to stop.
	ending bool
}

// A batch is a buffer of consecutive chunks that the sink must store.
type batch struct {
	buf       *buffer
	first     int64 // the index of the batch's first chunk in the blob
	last      bool  // whether no more chunks are expected to follow
	release   func(error)
	confirmed int // the number of bytes that all holders have received
}

// An openPiece is a piece that has not been sealed.
type openPiece struct {
	*kvdv1.Piece
	sent      int      // the number of chunks sent to the piece
	checksums []uint64 // the checksums of the confirmed chunks
	size      int64    // the total size in bytes of the confirmed chunks

	local       bool // whether the first holder is on this host
	suspects    suspects
	leaveIfSlow bool
}

// A flight is one write request to a piece's first holder. It carries chunks of one batch that
// belong to that piece.
type flight struct {
	piece  *openPiece
	batch  *batch
	chunks *kvdv1.ChunkBatch
	cancel context.CancelFunc

	done         chan struct{} // closed once err and culprit are final
	err          error
	culprit      uint64 // the node that has caused err
	shuttingDown bool   // whether a holder has asked the writer to seal the piece
}

// An opening is a request that opens the next piece before the current one is full, so that the
// writer does not wait for the leader between pieces.
type opening struct {
	cancel context.CancelFunc

	done  chan struct{} // closed once piece and err are set
	piece *openPiece
	err   error
}

func newPieceSink(w *Writer) *pieceSink {
	s := &pieceSink{
		ctx:          w.ctx,
		fail:         w.fail,
		client:       w.client,
		target:       w.target,
		chunkSize:    w.own.ChunkSize,
		retryTimeout: w.retryTimeout(),
		batches:      make(chan *batch),
		drains:       make(chan struct{}),
		tasks:        &w.tasks,
		slowTimer:    time.NewTimer(slowAfter),
		delays:       backoff.Backoff{Min: 10 * time.Millisecond, Max: time.Second},
	}
	s.tasks.Go(s.run)
	return s
}

func (s *pieceSink) newBuffer(first int64) *buffer {
	return s.client.holders.newBuffer(s.ctx, batchSize(first, s.chunkSize))
}

// batchSize returns the size in bytes of a full batch that begins at the chunk with index first.
func batchSize(first int64, chunkSize int) int {
	return int(layout.RunChunks-first%layout.RunChunks) * chunkSize
}

func (s *pieceSink) store(first int64, buf *buffer, last bool, release func(error)) {
	if buf.pooled != nil {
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
	// The first send makes the run goroutine start sealing all open pieces. That goroutine can
	// receive the second send only afterwards, so s.seals then counts every Seal request.
	for range 2 {
		select {
		case s.drains <- struct{}{}:
		case <-s.ctx.Done():
			return
		}
	}
	s.seals.Wait()
}

// run is the sink's event loop. When the Writer ends, it cancels the running requests and frees the
// unconfirmed batches.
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

// step waits for one event and handles it: a new batch, the answer to the oldest write request, a
// call of drain, or a timeout.
func (s *pieceSink) step() error {
	if s.ending && len(s.flights) == 0 {
		s.endPieces()
	}
	batches, drains := s.batches, s.drains
	var answered <-chan struct{}
	var idle, slow <-chan time.Time
	if len(s.unconfirmed) == maxBatches || s.ending {
		batches = nil
	}
	if len(s.flights) > 0 {
		answered = s.flights[0].done
		drains = nil
		// An answer that has already arrived is handled before any new batch, because sending a
		// batch can block while a piece is opened.
		select {
		case <-answered:
			batches = nil
		default:
			if s.flights[0].piece.leaveIfSlow {
				slow = s.slowTimer.C
			}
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
			return s.handleFailure(s.flights[0])
		}
		s.confirmFirst()
	case <-slow:
		return s.checkHolders(s.flights[0])
	case <-drains:
		s.endPieces()
	case <-idle:
		s.endPieces()
	case <-s.ctx.Done():
	}
	return nil
}

func (s *pieceSink) chunksIn(bytes int) int { return (bytes + s.chunkSize - 1) / s.chunkSize }

// send starts the write requests for the unconfirmed chunks of a batch. It opens pieces as needed.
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
		size := min(left, s.flightSize(p, b), (capacity-p.sent)*s.chunkSize)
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

// flightSize returns the most bytes of a batch that one request to the first holder of p carries. A batch that
// crosses the network is divided, so that it can take several connections.
func (s *pieceSink) flightSize(p *openPiece, b *batch) int {
	if p.local && b.buf.pooled == nil {
		return len(b.buf.data)
	}
	return max(layout.ChunkSize/s.chunkSize, 1) * s.chunkSize
}

// pieceFor returns the open piece for the chunk with index first, opening one if necessary.
// expected is the number of chunks that remain to be written, or zero if that is unknown.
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

// open asks the shard's leader to open a piece that begins at chunk first. A maxChunks of zero lets
// the leader choose the piece's capacity.
func (s *pieceSink) open(ctx context.Context, first int64, maxChunks int) (*openPiece, error) {
	lookup, cancel := context.WithTimeout(ctx, s.retryTimeout)
	defer cancel()
	local := s.client.holders.local(lookup)
	slow := s.client.slow.recent()
	var resp *kvdv1.PieceResponse
	err := s.callLeader(ctx, s.retryTimeout, func(ctx context.Context, r *conn.Remote) (err error) {
		resp, err = r.Pieces.Open(ctx, &kvdv1.OpenPieceRequest{
			NamespaceId: s.target.GetNamespaceId(),
			Key:         s.target.GetKey(),
			BlobId:      s.target.GetId(),
			FirstChunk:  first,
			ChunkSize:   uint32(s.chunkSize),
			MaxChunks:   uint32(maxChunks),
			Attempt:     s.attempt.Add(1),
			LocalNodes:  local,
			FailedNodes: s.failedNodes(),
			SlowNodes:   slow.nodes(),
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
		return nil, fmt.Errorf("%w: node returned an invalid piece", kvd.ErrIncompatible)
	}
	chosen := suspectsOf(resp.GetPiece(), local)
	hasOthers := s.client.holders.count() > len(resp.GetPiece().GetCopies())
	return &openPiece{
		Piece:       resp.GetPiece(),
		local:       slices.Contains(local, resp.GetPiece().GetCopies()[0].GetNodeId()),
		suspects:    chosen,
		leaveIfSlow: hasOthers && slow.mayImprove(chosen),
	}, nil
}

// callLeader delivers a request to the leader of the blob's shard within timeout, or within
// roomTimeouts times as long if the leader says to wait for room.
func (s *pieceSink) callLeader(
	ctx context.Context, timeout time.Duration, rpc func(context.Context, *conn.Remote) error,
) (err error) {
	for range roomTimeouts {
		call, cancel := context.WithTimeout(ctx, timeout)
		err = s.client.CallLeader(call, s.shard(), rpc)
		cancel()
		if !conn.AwaitsRoom(err) || ctx.Err() != nil {
			break
		}
	}
	return err
}

func (s *pieceSink) shard() uint32 { return layout.ValueID(s.target.GetId()).Shard() }

func pieceError(resp *kvdv1.PieceResponse, first int64) error {
	switch resp.GetOutcome() {
	case kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED:
		return nil
	case kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED:
		return ErrExpired
	case kvdv1.WriteOutcome_WRITE_OUTCOME_INCOMPLETE:
		return ErrIncomplete
	}
	return fmt.Errorf("%w: the piece at chunk %d has the outcome %v", kvd.ErrIncompatible, first, resp.GetOutcome())
}

// startFlight sends the size bytes at offset of a batch to the first holder of p, in the
// background.
func (s *pieceSink) startFlight(p *openPiece, b *batch, first int64, offset, size int) {
	holder := p.GetCopies()[0]
	ctx, cancel := context.WithCancel(s.ctx)
	f := &flight{
		piece:   p,
		batch:   b,
		cancel:  cancel,
		done:    make(chan struct{}),
		culprit: holder.GetNodeId(),
	}
	f.chunks = &kvdv1.ChunkBatch{
		NamespaceId: s.target.GetNamespaceId(),
		CopyId:      holder.GetId(),
		FirstChunk:  first,
		Size:        uint32(size),
	}
	if len(s.flights) == 0 {
		s.slowTimer.Reset(slowAfter)
	}
	s.flights = append(s.flights, f)
	s.tasks.Go(func() {
		defer close(f.done)
		defer cancel()
		f.chunks.Checksums = b.buf.checksums(offset, size, s.chunkSize)
		var resp *kvdv1.WriteChunksResponse
		resp, f.err = s.client.holders.write(ctx, holder.GetNodeId(), f.chunks, b.buf, offset)
		f.shuttingDown = resp.GetShuttingDown()
		if f.err == nil && resp.GetFailedNode() != 0 {
			f.culprit = resp.GetFailedNode()
			f.err = errors.New(resp.GetFailure())
		}
		if f.err == nil {
			s.slowTimer.Reset(slowAfter)
		}
	})
}

// confirmFirst handles the success of the oldest write request. It seals the request's piece if
// that is now full, and frees the batch if all of its chunks are confirmed.
func (s *pieceSink) confirmFirst() {
	f := s.flights[0]
	s.flights = s.flights[1:]
	s.failingSince = time.Time{}
	s.delays.Reset()
	s.ending = s.ending || f.shuttingDown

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

// handleFailure goes back after a failed write request. It returns an error if a retry cannot help
// or has been tried for too long.
func (s *pieceSink) handleFailure(failed *flight) error {
	if s.failingSince.IsZero() {
		s.failingSince = time.Now()
	}
	switch {
	case s.ctx.Err() != nil:
		return nil
	case failed.batch.buf.hasChanged(s.chunkSize):
		return errMemoryChanged
	case s.client.holders.permanent(failed.err):
		return fmt.Errorf("write blob: %w", failed.err)
	case time.Since(s.failingSince) > s.retryTimeout:
		return fmt.Errorf("write blob: %w: no nodes have stored any of the value for %v; node %d failed last: %v",
			kvd.ErrUnavailable, s.retryTimeout, failed.culprit, failed.err)
	}
	s.addFailedNode(failed.culprit)
	return s.goBack()
}

// goBack seals the open pieces after their confirmed chunks, and sends all unconfirmed chunks to new
// pieces.
func (s *pieceSink) goBack() error {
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

// endPieces seals all open pieces. No write request may be running.
func (s *pieceSink) endPieces() {
	var pieces []*openPiece
	for _, f := range s.flights {
		pieces = append(pieces, f.piece)
	}
	pieces = append(pieces, s.current)
	if s.ahead != nil {
		// The request that opens the next piece must end first. Otherwise a retry of it could
		// replace the piece that the sink opens next at the same chunk.
		s.ahead.cancel()
		<-s.ahead.done
		pieces = append(pieces, s.ahead.piece)
	}
	s.flights = nil
	s.ending = false
	s.current = nil
	s.ahead = nil
	for _, p := range slices.Compact(pieces) {
		if p != nil {
			s.seal(p)
		}
	}
}

// seal asks the leader, in the background, to end a piece after its confirmed chunks and make it
// durable. The leader discards a piece that has no confirmed chunks.
func (s *pieceSink) seal(p *openPiece) {
	req := &kvdv1.SealPieceRequest{
		NamespaceId: s.target.GetNamespaceId(),
		Key:         s.target.GetKey(),
		BlobId:      s.target.GetId(),
		FirstChunk:  p.GetFirstChunk(),
		Attempt:     p.GetAttempt(),
		Size:        p.size,
		Checksum:    layout.PieceSum(p.checksums),
		FailedNodes: s.failedNodes(),
	}
	seal := func() error {
		var resp *kvdv1.PieceResponse
		err := s.callLeader(s.ctx, max(s.retryTimeout, minSealTime), func(ctx context.Context, r *conn.Remote) (err error) {
			resp, err = r.Pieces.Seal(ctx, req)
			return conn.Idempotent(conn.FromRPC(r.Addr, err))
		})
		if err != nil {
			return err
		}
		return pieceError(resp, p.GetFirstChunk())
	}
	if p.size == 0 {
		// An error is ignored, because an empty piece is also discarded when its blob ends.
		s.tasks.Go(func() { _ = seal() })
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
