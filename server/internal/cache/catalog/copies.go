package catalog

import (
	"context"
	"log/slog"
	"maps"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
)

const (
	copiesFile = "catalogs.json"
	// exchangeTimeout is how long a node that hangs delays a change of a catalog.
	exchangeTimeout = time.Second
	// maxExchangeBytes is the size from which a response takes no further catalog.
	maxExchangeBytes = maxCatalogBytes
)

// Namespaces knows which namespaces have been dropped. meta.Namespaces implements it.
type Namespaces interface {
	// Dropped reports whether a namespace is gone for good.
	Dropped(namespace uint32) bool
}

// Members knows which nodes are reachable. membership.Manager implements it.
type Members interface {
	// ConnectedPeers returns the IDs of the other nodes that this node is connected to.
	ConnectedPeers() []uint64
}

// CopiesConfig configures Copies. All fields are required.
type CopiesConfig struct {
	FS         vfs.FS
	Dir        string
	ClusterID  string
	Namespaces Namespaces
	Members    Members
	Dialer     peer.Dialer
	Logger     *slog.Logger
}

// Copies holds this node's copy of each catalog, so that reads need no quorum. A copy is a committed
// state without jobs or leases, and is replaced only by a later edition.
//
// The node that commits an edition sends it to all others. A node that misses it catches up by
// anti-entropy (Demers et al., 1987): it regularly asks a random peer. Copies is safe for concurrent use.
type Copies struct {
	cfg CopiesConfig

	mu       sync.Mutex
	catalogs map[uint32]*kvdv1.Catalog // by namespace ID; the values are immutable
	unsaved  bool
}

// savedCopies is the content of copiesFile.
type savedCopies struct {
	ClusterID string `json:"cluster_id"` // editions of different clusters cannot be compared
	Copies    []byte `json:"copies"`     // a kvdv1.CatalogCopies
}

// OpenCopies returns the copies that the node has saved. If they are damaged, it starts without any.
func OpenCopies(cfg CopiesConfig) *Copies {
	cs := &Copies{cfg: cfg, catalogs: map[uint32]*kvdv1.Catalog{}}
	var saved savedCopies
	var copies kvdv1.CatalogCopies
	err := datadir.ReadRecord(cfg.FS, cs.path(), &saved)
	if err == nil && saved.ClusterID == cfg.ClusterID {
		err = proto.Unmarshal(saved.Copies, &copies)
	}
	if err != nil {
		cfg.Logger.Warn("failed to load the saved copies of catalogs; getting them from other nodes", "err", err)
		return cs
	}
	maps.Copy(cs.catalogs, copies.GetCatalogs())
	return cs
}

func (cs *Copies) path() string { return cs.cfg.FS.PathJoin(cs.cfg.Dir, copiesFile) }

// forReaders returns a deep copy of the part of the catalog that its edition stands for.
func (c Catalog) forReaders() *kvdv1.Catalog {
	part := proto.CloneOf(&kvdv1.Catalog{
		Head:      c.Head,
		Revisions: c.Revisions,
		Parts:     c.Parts,
		Tags:      c.Tags,
		Listings:  c.Listings,
	})
	for _, r := range part.Revisions {
		r.LeasedUntilUnixMs = 0
	}
	return part
}

// Get returns the copy of a namespace's catalog, if there is one. The caller must not modify it.
func (cs *Copies) Get(namespace uint32) (_ Catalog, ok bool) {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	c, ok := cs.catalogs[namespace]
	return Catalog{c}, ok
}

// adopt makes a committed catalog the copy, if it is news.
func (cs *Copies) adopt(namespace uint32, c Catalog) {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	if c.GetHead() != nil && c.Head.Edition >= cs.wantedLocked(namespace) {
		cs.catalogs[namespace] = c.forReaders()
		cs.unsaved = true
	}
}

// wantedLocked returns the lowest edition of a catalog that would be news.
func (cs *Copies) wantedLocked(namespace uint32) uint64 {
	if c, ok := cs.catalogs[namespace]; ok {
		return c.GetHead().GetEdition() + 1
	}
	return 0
}

// Exchange adopts the catalogs of a peer's request, and returns the copies that it wants.
func (cs *Copies) Exchange(req *kvdv1.CatalogCopies) *kvdv1.CatalogCopies {
	for namespace, c := range req.GetCatalogs() {
		cs.adopt(namespace, Catalog{c})
	}
	resp := &kvdv1.CatalogCopies{Catalogs: map[uint32]*kvdv1.Catalog{}}
	size := 0
	for namespace, edition := range req.GetWanted() {
		if c, ok := cs.Get(namespace); ok && c.Head.Edition >= edition && size < maxExchangeBytes {
			resp.Catalogs[namespace] = c.Catalog
			size += proto.Size(c.Catalog)
		}
	}
	return resp
}

// Spread gives a committed catalog to this node and to the peers that answer in time.
func (cs *Copies) Spread(ctx context.Context, namespace uint32, c Catalog) {
	cs.adopt(namespace, c)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), exchangeTimeout)
	defer cancel()
	req := &kvdv1.CatalogCopies{Catalogs: map[uint32]*kvdv1.Catalog{namespace: c.forReaders()}}
	var calls sync.WaitGroup
	for _, peer := range cs.cfg.Members.ConnectedPeers() {
		calls.Go(func() { cs.call(ctx, peer, req) })
	}
	calls.Wait()
}

// pull asks a random peer for newer copies.
func (cs *Copies) pull(ctx context.Context, namespaces []uint32) {
	peers := cs.cfg.Members.ConnectedPeers()
	if len(peers) == 0 || len(namespaces) == 0 {
		return
	}
	req := &kvdv1.CatalogCopies{Wanted: map[uint32]uint64{}}
	cs.mu.Lock()
	for _, namespace := range namespaces {
		req.Wanted[namespace] = cs.wantedLocked(namespace)
	}
	cs.mu.Unlock()
	cs.call(ctx, peers[rand.N(len(peers))], req)
}

// call exchanges copies with a peer. Later calls make up for a failure.
func (cs *Copies) call(ctx context.Context, peer uint64, req *kvdv1.CatalogCopies) {
	conn, err := cs.cfg.Dialer.ConnTo(raft.NodeID(peer))
	if err != nil {
		return
	}
	if resp, err := kvdv1.NewRevisionsClient(conn).ExchangeCatalogs(ctx, req); err == nil {
		cs.Exchange(resp)
	}
}

// save deletes the copies of dropped namespaces, and writes the others to disk if they have changed.
func (cs *Copies) save() error {
	cs.mu.Lock()
	before := len(cs.catalogs)
	maps.DeleteFunc(cs.catalogs, func(namespace uint32, _ *kvdv1.Catalog) bool {
		return cs.cfg.Namespaces.Dropped(namespace)
	})
	changed := cs.unsaved || len(cs.catalogs) < before
	copies := &kvdv1.CatalogCopies{Catalogs: maps.Clone(cs.catalogs)}
	cs.unsaved = false
	cs.mu.Unlock()
	if !changed {
		return nil
	}
	encoded, err := proto.Marshal(copies)
	if err == nil {
		err = datadir.WriteRecord(cs.cfg.FS, cs.path(), savedCopies{cs.cfg.ClusterID, encoded})
	}
	if err != nil {
		cs.mu.Lock()
		cs.unsaved = true
		cs.mu.Unlock()
	}
	return err
}
