// Package holder stores a node's copies of pieces, which are the large values of writable cache namespaces.
// It does what the leaders of their shards ask (see package pieces), and takes chunks from writers.
//
// A writer passes chunks to a piece's first holder, through lent memory if they share a host. That node
// copies them into its write buffer (buffer.go), and has the other holder read them from there with one-sided
// READs (write.go). Both write the buffer to a file. A node can also pull a sealed piece from its holders
// (pull.go), and deletes the files that no piece names (sweep.go). Package cache serves readers.
//
// # Invariants
//
//  1. Nobody else writes to a node's memory, and chunks are verified after they have been copied into it.
//  2. Only the token that has opened a piece can add chunks, and only through its first holder.
//  3. A buffer is reused only after its chunks have been written and the other holder has answered.
//  4. Chunks that another node has sent wait for no other node, so partners cannot deadlock.
//  5. A file is deleted only when its shard's leader releases it, in answer to a report that came later.
package holder

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/logutil"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/piece"
)

// A Reporter tells the leader of a shard which copies this node has. pieces.Client implements it.
type Reporter interface {
	// Report returns those of the reported copies that this node may delete.
	Report(context.Context, *kvdv1.ReportCopiesRequest) (*kvdv1.ReportCopiesResponse, error)
}

// Cache owns the staging memory of namespaces. readthrough.Service implements it.
type Cache interface {
	// Open keeps the arena from freeing a namespace's staging memory between checkpoints.
	Open(*kvdv1.NamespaceInfo)
}

// Sessions reads the memory that clients on this host have lent. session.Manager implements it.
type Sessions interface {
	// ReadLent fills dst from the memory that one of the caller's sessions has lent.
	ReadLent(ctx context.Context, session, dst []byte, offset uint64) error
}

// Config configures a Service. All fields except BufferBytes and Metrics are required.
type Config struct {
	NodeID     uint64
	Store      *piece.Store
	Arena      *arena.Arena
	Chunks     *chunks.Reader
	Namespaces auth.Namespaces
	Limiter    *admission.Limiter
	// BufferBytes limits the write buffer. The default is half of the arena's staging memory.
	BufferBytes uint64

	Reader    *Reader
	Directory Reporter
	Cache     Cache
	Sessions  Sessions

	Logger  *slog.Logger
	Metrics prometheus.Registerer
}

// Service implements kvdv1.CopiesServer and kvdv1.HolderServer. It is safe for concurrent use.
type Service struct {
	kvdv1.UnimplementedCopiesServer
	kvdv1.UnimplementedHolderServer
	cfg      Config
	buffer   *writeBuffer
	received *prometheus.CounterVec
	writes   activity // the requests with chunks, from writers or first holders

	departing atomic.Bool

	mu   sync.Mutex
	open map[uint64]*openCopy // by copy ID
}

// Depart asks the leaders that poll this node to move its copies to other nodes.
func (s *Service) Depart() { s.departing.Store(true) }

// An openCopy is a copy that accepts chunks.
type openCopy struct {
	id    piece.ID
	piece *kvdv1.Piece
	owner string // the writer's token
}

func (c *openCopy) isFirst() bool { return c.piece.GetCopies()[0].GetId() == c.id.Copy }

// New returns a Service.
func New(cfg Config) *Service {
	cfg.Logger = logutil.RateLimited(cfg.Logger)
	s := &Service{cfg: cfg, buffer: newWriteBuffer(cfg.Arena, cfg.BufferBytes), open: map[uint64]*openCopy{}}
	metrics := promauto.With(cfg.Metrics)
	s.received = metrics.NewCounterVec(prometheus.CounterOpts{
		Name: "kvd_piece_received_bytes_total",
		Help: "Bytes of large written values that this node has received from writers and first holders, by transport.",
	}, []string{"namespace", "transport"})
	metrics.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "kvd_piece_bytes",
		Help: "Bytes of large written values on this node's drives.",
	}, func() float64 { return float64(cfg.Store.Bytes()) })
	return s
}

// Drives describes the node's drives. It does no I/O.
func (s *Service) Drives() (drives []*kvdv1.WriteDrive) {
	for _, d := range s.cfg.Store.Drives() {
		drive := &kvdv1.WriteDrive{Dir: d.Dir, UsedBytes: uint64(d.Bytes), AvailableBytes: uint64(d.Available)}
		if d.Fault != nil {
			drive.Fault = d.Fault.Error()
		}
		for _, l := range d.Leftovers {
			drive.Leftovers = append(drive.Leftovers,
				&kvdv1.WriteDrive_Leftovers{Dir: l.Dir, Bytes: uint64(l.Bytes), ExpiresUnixMs: l.Expires.UnixMilli()})
		}
		drives = append(drives, drive)
	}
	return drives
}

// commitTime is about how long writers need the network after their last chunks, to seal and commit them.
const commitTime = 200 * time.Millisecond

// AwaitWriters returns once no writer is waiting for this node, or ctx is done.
func (s *Service) AwaitWriters(ctx context.Context) {
	if s.writes.awaitIdle(ctx) {
		syncutil.Sleep(ctx, commitTime)
	}
}

// parse returns the name of an assigned copy.
func parse(a *kvdv1.Assignment) (piece.ID, error) {
	p := a.GetPiece()
	isAssigned := func(c *kvdv1.PieceCopy) bool { return c.GetId() == a.GetCopyId() }
	if len(p.GetUploadId()) != len(layout.ValueID{}) || !slices.ContainsFunc(p.GetCopies(), isAssigned) {
		return piece.ID{}, rpcerr.Invalid("copy %016x does not belong to a valid piece", a.GetCopyId())
	}
	return piece.ID{
		Namespace: p.GetNamespaceId(),
		Upload:    layout.ValueID(p.GetUploadId()),
		First:     p.GetFirstChunk(),
		Copy:      a.GetCopyId(),
	}, nil
}

func contentsOf(p *kvdv1.Piece) piece.Contents {
	return piece.Contents{ChunkSize: int(p.GetChunkSize()), Size: p.GetSize(), Checksum: p.GetChecksum()}
}

// toStatus converts an error of the store.
func toStatus(ctx context.Context, err error) error {
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return status.FromContextError(ctx.Err()).Err()
	case errors.Is(err, piece.ErrInvalid):
		return rpcerr.Invalid("%v", err)
	}
	// Unlike REASON_NOT_READY, this does not keep others from reading what the node has.
	return rpcerr.New(kvdv1.ErrorDetail_REASON_READ_ONLY, "%v", err)
}

// Prepare implements kvdv1.CopiesServer.
func (s *Service) Prepare(ctx context.Context, req *kvdv1.PrepareCopyRequest) (*kvdv1.PrepareCopyResponse, error) {
	id, err := parse(req.GetAssignment())
	if err != nil {
		return nil, err
	}
	ns, err := s.cfg.Namespaces.NamespaceByID(ctx, id.Namespace)
	if err != nil {
		return nil, err
	}
	s.cfg.Cache.Open(ns)
	p := req.GetAssignment().GetPiece()
	c := &openCopy{id: id, piece: p, owner: req.GetOwner()}
	if !c.isFirst() {
		s.cfg.Chunks.Connect(p.GetCopies()[0].GetNodeId(), ns)
	}
	if err := s.cfg.Store.Create(ctx, id, int(p.GetChunkSize()), int(p.GetMaxChunks())); err != nil {
		return nil, toStatus(ctx, err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.open[id.Copy] = c
	return &kvdv1.PrepareCopyResponse{}, nil
}

// close makes a copy accept no more chunks.
func (s *Service) close(id piece.ID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.open, id.Copy)
}

// Confirm implements kvdv1.CopiesServer.
func (s *Service) Confirm(ctx context.Context, req *kvdv1.ConfirmCopiesRequest) (*kvdv1.ConfirmCopiesResponse, error) {
	resp := &kvdv1.ConfirmCopiesResponse{Generation: s.cfg.Store.Generation(), Departing: s.departing.Load()}
	for _, a := range req.GetAssignments() {
		id, err := parse(a)
		if err != nil {
			return nil, err
		}
		s.close(id)
		err = s.cfg.Store.Confirm(ctx, id, contentsOf(a.GetPiece()))
		switch {
		case ctx.Err() != nil:
			return nil, toStatus(ctx, ctx.Err())
		case errors.Is(err, piece.ErrClosed): // which says nothing about the copy
			return nil, rpcerr.ErrShuttingDown
		case err != nil && !errors.Is(err, piece.ErrNotFound):
			s.cfg.Logger.Warn("cannot confirm a copy of written data; another node will replace it", "err", err)
		}
		resp.Synced = append(resp.Synced, err == nil)
	}
	return resp, nil
}
