package ownership

import (
	"context"
	"maps"
	"math"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/semaphore"
	"golang.org/x/sync/singleflight"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/storage/layout"
)

// Shards gives access to this node's shards. kv.Shards implements it.
type Shards interface {
	ShardOf(key []byte) uint32
	// Barrier returns the replica of a shard that this node leads.
	Barrier(ctx context.Context, shard uint32) (*replica.Replica, error)
	// RevokeLocks revokes the locks and reservations under a prefix if they have all expired, and reports whether
	// none is left.
	RevokeLocks(ctx context.Context, namespace uint32, prefix string) (bool, error)
}

// Queues gives access to the upload queues that this node leads. writeback.Service implements it.
type Queues interface {
	// FindChanges reports whether a prefix has dirty changes or unacknowledged losses. It also
	// starts any deferred uploads under the prefix.
	FindChanges(ctx context.Context, ns *kvdv1.NamespaceInfo, prefix string) (*kvdv1.PrefixUse, error)
	// Forget removes the records of the uploaded keys under a prefix, and reports whether none is left.
	Forget(ctx context.Context, ns *kvdv1.NamespaceInfo, prefix string) (bool, error)
	// AwaitProposals waits until this node has applied the changes that it has proposed.
	AwaitProposals(context.Context, *kvdv1.NamespaceInfo) error
	// AddRecordDirs returns the union of a set and the directories in which this node's replica has records.
	AddRecordDirs(context.Context, *kvdv1.NamespaceInfo, dirset.Set) (dirset.Set, error)
	// AnnounceMark has all live nodes look for a namespace's newest mark.
	AnnounceMark(context.Context, *kvdv1.NamespaceInfo)
}

// Backlogs reads any upload queue. kv.Queues implements it.
type Backlogs interface {
	// CheckClean returns nil if the origin has every write to a namespace that was committed before the call.
	CheckClean(ctx context.Context, namespace uint32) error
}

// Origins prepares origins for writing. readthrough.Service implements it.
type Origins interface {
	// PrepareDir checks that a directory of a namespace's origin is writable, and is not written by any of the
	// given namespaces under another URL. It then writes the namespace's mark there.
	PrepareDir(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string, all []*kvdv1.NamespaceInfo) error
}

// Sessions knows this node's clients. clientsession.Manager implements it.
type Sessions interface {
	// FindWriter reports whether a client can write under a prefix.
	FindWriter(*kvdv1.ReleaseRequest) *kvdv1.PrefixUse
}

// State saves the namespaces in a bucket, from which a replacement for this cluster can load them.
// state.Service implements it.
type State interface {
	// CheckChange returns an error unless the cluster may change namespaces.
	CheckChange() error
	// AwaitSaved waits until the settings of all namespaces are saved. If namespace is not zero, it
	// also waits until that namespace's catalog is saved.
	AwaitSaved(ctx context.Context, namespace uint32) error
}

// Members describes the other nodes. membership.Manager implements it.
type Members interface {
	LivePeers() []uint64
}

// Config configures a Service. All fields are required.
type Config struct {
	Meta     *meta.Client
	Members  Members
	Router   *router.Router
	Dialer   peer.Dialer
	Shards   Shards
	Catalogs *catalog.Store
	Queues   Queues
	Backlogs Backlogs
	Origins  Origins
	Sessions Sessions
	State    State
}

// A Service implements kvdv1.OwnershipServer. It is safe for concurrent use, and returns status errors.
type Service struct {
	kvdv1.UnimplementedOwnershipServer
	cfg       Config
	acquiring singleflight.Group // by namespace and prefix

	mu    sync.Mutex
	gates map[uint32]*gate // by namespace ID
}

// allWrites is the size of gate.writes. Acquiring that many units waits for all writes in flight,
// and holds off new ones.
const allWrites = math.MaxInt32

// A gate admits the writes of one namespace while this node leads its queue.
type gate struct {
	writes    *semaphore.Weighted // each write in flight holds one unit
	releasing *semaphore.Weighted // held during a release
	recording *semaphore.Weighted // held while recorded is being replaced
	recorded  atomic.Pointer[recordedDirs]
	inherited atomic.Bool // whether Inherit has succeeded on this node
}

// New returns a Service.
func New(cfg Config) *Service { return &Service{cfg: cfg, gates: map[uint32]*gate{}} }

func (s *Service) gateOf(namespace uint32) *gate {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.gates[namespace] == nil {
		maps.DeleteFunc(s.gates, func(id uint32, _ *gate) bool { return s.cfg.Meta.Namespaces.Dropped(id) })
		s.gates[namespace] = &gate{
			writes:    semaphore.NewWeighted(allWrites),
			releasing: semaphore.NewWeighted(1),
			recording: semaphore.NewWeighted(1),
		}
	}
	return s.gates[namespace]
}

func (s *Service) shardOf(namespace uint32) uint32 {
	return s.cfg.Shards.ShardOf(layout.WatermarkKey(namespace))
}

// Change implements kvdv1.OwnershipServer.
func (s *Service) Change(ctx context.Context, op *kvdv1.OwnershipOp) (*kvdv1.ChangeOwnershipResponse, error) {
	return s.cfg.Meta.ChangeOwnership(ctx, op)
}
