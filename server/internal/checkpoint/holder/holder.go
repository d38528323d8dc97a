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
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/piece"
)

// A Reporter tells the leader of a shard which copies this node has. pieces.Client implements it.
type Reporter interface {
	// Report sends a list of this node's copies to a shard's leader, and returns those that the
	// cluster no longer needs, which this node may delete.
	Report(context.Context, *kvdv1.ReportCopiesRequest) (*kvdv1.ReportCopiesResponse, error)
}

// Cache manages each namespace's staging memory, the part of the RDMA-registered arena in which
// this node buffers the chunks that it receives. readthrough.Service implements it.
type Cache interface {
	// Open marks a namespace as in use, so that its staging memory is not freed while no client is
	// writing.
	Open(*kvdv1.NamespaceInfo)
}

// Sessions knows the node's clients, and reads the shared memory that those on this host have lent
// to the node, which means that they let the node map it. clientsession.Manager implements it.
type Sessions interface {
	// ReadLent fills dst from the memory that one of the caller's sessions has lent.
	ReadLent(ctx context.Context, session, dst []byte, offset uint64) error
	// OpenNamespaces returns the IDs of the writable namespaces in which a client that may write
	// has a session.
	OpenNamespaces() []uint32
}

// Config configures a Service. All fields except BufferBytes and Metrics are required.
type Config struct {
	NodeID     uint64
	Store      *piece.Store
	Arena      *arena.Arena
	Chunks     *chunks.Reader
	Namespaces auth.Namespaces
	Limiter    *admission.Limiter
	// BufferBytes limits the memory for received chunks that are not on a drive yet. The default is
	// half of the arena's staging memory.
	BufferBytes uint64

	Reader    *Reader
	Directory Reporter
	Cache     Cache
	Sessions  Sessions

	Logger  *slog.Logger
	Metrics prometheus.Registerer
	Traffic *traffic.Counters
}

// A Service stores this node's copies. It implements kvdv1.HolderServer, which receives chunks from
// writers and other holders, and kvdv1.CopiesServer, which serves the leaders of shards. It is safe
// for concurrent use.
type Service struct {
	kvdv1.UnimplementedCopiesServer
	kvdv1.UnimplementedHolderServer
	cfg      Config
	buffer   *writeBuffer
	received *prometheus.CounterVec
	// writes counts the requests in progress that deliver chunks, whether a client sent them or
	// another node forwarded them.
	writes activity
	chains chainProgress

	notices      uploadNotices
	shuttingDown atomic.Bool
	stopping     atomic.Bool

	mu   sync.Mutex
	open map[uint64]*openCopy // by copy ID
}

// BeginShutdown makes the node answer polls by saying that it is about to stop. It also asks the writers
// of the open copies to continue in new pieces, since a piece can move only once it is sealed.
func (s *Service) BeginShutdown() {
	s.shuttingDown.Store(true)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.open {
		c.shuttingDown.Store(true)
	}
}

// StopAccepting makes a node that is shutting down refuse new copies. It still completes and serves
// those that it has.
func (s *Service) StopAccepting() { s.stopping.Store(true) }

// HasWriters reports whether a client that may write to a namespace is connected to this node.
func (s *Service) HasWriters(namespace uint32) bool {
	return slices.Contains(s.cfg.Sessions.OpenNamespaces(), namespace)
}

// An openCopy is this node's file of a piece that a client is still writing.
type openCopy struct {
	id    piece.ID
	piece *kvdv1.Piece
	// owner identifies the only client that may write to the file.
	owner string
	// shuttingDown is set if the node has begun to shut down since it created the file.
	shuttingDown atomic.Bool
	// arrivals maps the first chunk of each unanswered batch from the writer to its time.Time of arrival.
	arrivals sync.Map
}

// isFirst reports whether this node is the piece's first holder, which receives the chunks from the
// writer.
func (c *openCopy) isFirst() bool { return c.piece.GetCopies()[0].GetId() == c.id.Copy }

// lastHolder returns the ID of the node that receives the piece's chunks last.
func (c *openCopy) lastHolder() uint64 {
	copies := c.piece.GetCopies()
	return copies[len(copies)-1].GetNodeId()
}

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

// Drives returns the usage and any fault of each drive that stores written data. It does no I/O.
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

// YieldToWriters delays an upload of size bytes to the origin while writers keep this node's link or
// drives busy. Uploads keep a share in proportion to what the node receives. It returns early if ctx
// is done.
func (s *Service) YieldToWriters(ctx context.Context, size int64) { s.writes.yield(ctx, size) }

// parse validates a shard leader's instruction that this node store a copy of a piece, and returns
// the ID of that file in piece.Store.
func parse(a *kvdv1.Assignment) (piece.ID, error) {
	p := a.GetPiece()
	isAssigned := func(c *kvdv1.PieceCopy) bool { return c.GetId() == a.GetCopyId() }
	if len(p.GetBlobId()) != len(layout.ValueID{}) || !slices.ContainsFunc(p.GetCopies(), isAssigned) {
		return piece.ID{}, rpcerr.Invalid("copy %016x does not belong to a valid piece", a.GetCopyId())
	}
	return piece.ID{
		Namespace: p.GetNamespaceId(),
		Blob:      layout.ValueID(p.GetBlobId()),
		First:     p.GetFirstChunk(),
		Copy:      a.GetCopyId(),
	}, nil
}

func contentsOf(p *kvdv1.Piece) piece.Contents {
	return piece.Contents{ChunkSize: int(p.GetChunkSize()), Size: p.GetSize(), Checksum: p.GetChecksum()}
}

// toStatus converts an error of piece.Store to a status error.
func toStatus(ctx context.Context, err error) error {
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return status.FromContextError(ctx.Err()).Err()
	case errors.Is(err, piece.ErrInvalid):
		return rpcerr.Invalid("%v", err)
	case errors.Is(err, piece.ErrOccupied):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_DIRTY_LIMIT, "%v", err)
	}
	// A drive's failure is reported as REASON_READ_ONLY, because REASON_NOT_READY would also make
	// other nodes stop reading from this one.
	return rpcerr.New(kvdv1.ErrorDetail_REASON_READ_ONLY, "%v", err)
}

var errStopping = rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "the node is stopping, and takes no more copies")

// Prepare implements kvdv1.CopiesServer. It creates this node's copy of a piece that a client is
// about to write, reserves space for it, and starts accepting its chunks. A dry run only checks for
// that space. Writers whose uploads are blocked get only half of the drives, because nothing would
// free what they take.
func (s *Service) Prepare(ctx context.Context, req *kvdv1.PrepareCopyRequest) (*kvdv1.PrepareCopyResponse, error) {
	if s.stopping.Load() {
		return nil, errStopping
	}
	id, err := parse(req.GetAssignment())
	if err != nil {
		return nil, err
	}
	if req.GetUploadsBlocked() {
		if err := s.cfg.Store.CheckHalfFree(ctx); err != nil {
			return nil, toStatus(ctx, err)
		}
	}
	p := req.GetAssignment().GetPiece()
	if req.GetDryRun() {
		err := s.cfg.Store.CheckRoom(ctx, id, int(p.GetChunkSize()), int(p.GetMaxChunks()))
		return &kvdv1.PrepareCopyResponse{}, toStatus(ctx, err)
	}
	ns, err := s.cfg.Namespaces.NamespaceByID(ctx, id.Namespace)
	if err != nil {
		return nil, err
	}
	s.cfg.Cache.Open(ns)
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

// close makes this node reject further writes of chunks to the copy with the given ID.
func (s *Service) close(id piece.ID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.open, id.Copy)
}

// receivingFor is how long after its last chunk a node says that it is receiving. It spans the time
// between two polls.
const receivingFor = 3 * time.Second

// Confirm implements kvdv1.CopiesServer. It ends the writing of the given copies if they are still
// open, and reports for each whether it is complete and durable. A request without copies is a
// poll.
func (s *Service) Confirm(ctx context.Context, req *kvdv1.ConfirmCopiesRequest) (*kvdv1.ConfirmCopiesResponse, error) {
	for _, notice := range req.GetNotices() {
		s.notices.record(notice)
	}
	resp := &kvdv1.ConfirmCopiesResponse{Generation: s.cfg.Store.Generation(), ShuttingDown: s.shuttingDown.Load()}
	resp.Stopping = s.stopping.Load()
	for _, d := range s.cfg.Store.Drives() {
		resp.AvailableBytes += d.Available
	}
	if len(req.GetAssignments()) == 0 {
		resp.OpenNamespaces = s.cfg.Sessions.OpenNamespaces()
		resp.Receiving = s.writes.within(receivingFor)
	}
	for _, a := range req.GetAssignments() {
		id, err := parse(a)
		if err != nil {
			return nil, err
		}
		s.close(id)
		trace := logutil.StartTrace("sync")
		err = s.cfg.Store.Confirm(ctx, id, contentsOf(a.GetPiece()))
		if trace.Elapsed() >= logutil.SlowWrite {
			s.cfg.Logger.Warn("slow sync of chunks",
				slog.Any("bytes", a.GetPiece().GetSize()),
				trace.Attr())
		}
		switch {
		case ctx.Err() != nil:
			return nil, toStatus(ctx, ctx.Err())
		case errors.Is(err, piece.ErrClosed):
			// This node is stopping and could not check the copy, which may be intact. Fail the
			// request, because answering "not synced" would make the shard's leader treat it as
			// lost.
			return nil, rpcerr.ErrShuttingDown
		case err == nil, errors.Is(err, piece.ErrNotFound):
		case piece.IsLost(err):
			s.cfg.Logger.Warn("a copy of written data is damaged; another node will replace it", "err", err)
		default:
			s.cfg.Logger.Warn("cannot confirm a copy of written data", "err", err)
			resp.Stalled = append(resp.Stalled, id.Copy)
		}
		resp.Synced = append(resp.Synced, err == nil)
	}
	return resp, nil
}
