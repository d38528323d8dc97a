package pieces

import (
	"context"
	"log/slog"
	"math"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
)

// ManagerConfig configures a Manager. All fields are required.
type ManagerConfig struct {
	NodeID uint64
	// PieceChunks limits the number of chunks in a piece. It is at most layout.PieceChunks.
	PieceChunks int

	Directory  *Directory
	Namespaces auth.Namespaces
	Quotas     Quotas
	Uploads    Uploads
	// Holder stores pieces on this node, and Dialer connects to the same service on other nodes.
	Holder kvdv1.CopiesServer
	Dialer peer.Dialer
	Health *peerhealth.Table

	Life   *lifecycle.State
	Clock  clock.Clock
	Logger *slog.Logger
}

// Quotas limits the bytes that a namespace stores. quota.Manager implements it.
type Quotas interface {
	// CheckChunk returns a status error unless a namespace may store more chunks.
	CheckChunk(ns *kvdv1.NamespaceInfo, blobBytes int64) error
}

// Uploads knows whose writes are not reaching the origin. writeback.Service implements it.
type Uploads interface {
	// BlockedReason returns "" unless the uploads of the writers that have declared a directory are
	// blocked.
	BlockedReason(namespace uint32, directory string) string
}

// A Manager replicates pieces. For the shards that its node leads, it chooses each piece's holders,
// and replaces the copies that are lost. It implements kvdv1.PiecesServer, and is safe for
// concurrent use.
type Manager struct {
	kvdv1.UnimplementedPiecesServer
	cfg       ManagerConfig
	directory *Directory
	holders   *holders
	room      atomic.Int64 // the result of measureRoom at the latest poll
}

// NewManager returns a Manager. It repairs nothing unless the caller calls Run or Repair.
func NewManager(cfg ManagerConfig) *Manager {
	m := &Manager{cfg: cfg, directory: cfg.Directory, holders: newHolders(&cfg)}
	m.room.Store(math.MaxInt64)
	return m
}

// Locate implements kvdv1.PiecesServer. It says which nodes store a range of a value's chunks.
func (m *Manager) Locate(ctx context.Context, req *kvdv1.LocatePiecesRequest) (*kvdv1.LocatePiecesResponse, error) {
	return m.directory.locate(ctx, req)
}

// Report implements kvdv1.PiecesServer. It tells a node which of its copies it may delete.
func (m *Manager) Report(ctx context.Context, req *kvdv1.ReportCopiesRequest) (*kvdv1.ReportCopiesResponse, error) {
	return m.directory.report(ctx, req)
}
