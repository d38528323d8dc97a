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
	mirrorFile = "catalogs.json"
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

// MirrorConfig configures Copies. All fields are required.
type MirrorConfig struct {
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
type Mirror struct {
	cfg MirrorConfig

	mu       sync.Mutex
	catalogs map[uint32]*kvdv1.Catalog // by namespace ID; the values are immutable
	unsaved  bool
}

// savedMirror is the content of mirrorFile.
type savedMirror struct {
	ClusterID string `json:"cluster_id"` // editions of different clusters cannot be compared
	Catalogs  []byte `json:"copies"`     // a kvdv1.CatalogExchange
}

// OpenMirror returns the copies that the node has saved. If they are damaged, it starts without any.
func OpenMirror(cfg MirrorConfig) *Mirror {
	m := &Mirror{cfg: cfg, catalogs: map[uint32]*kvdv1.Catalog{}}
	var saved savedMirror
	var catalogs kvdv1.CatalogExchange
	err := datadir.ReadRecord(cfg.FS, m.path(), &saved)
	if err == nil && saved.ClusterID == cfg.ClusterID {
		err = proto.Unmarshal(saved.Catalogs, &catalogs)
	}
	if err != nil {
		cfg.Logger.Warn("failed to load the mirror of catalogs; getting them from other nodes", "err", err)
		return m
	}
	maps.Copy(m.catalogs, catalogs.GetCatalogs())
	return m
}

func (m *Mirror) path() string { return m.cfg.FS.PathJoin(m.cfg.Dir, mirrorFile) }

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
func (m *Mirror) Get(namespace uint32) (_ Catalog, ok bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	c, ok := m.catalogs[namespace]
	return Catalog{c}, ok
}

// adopt makes a committed catalog the copy, if it is news.
func (m *Mirror) adopt(namespace uint32, c Catalog) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if c.GetHead() != nil && c.Head.Edition >= m.wantedLocked(namespace) {
		m.catalogs[namespace] = c.forReaders()
		m.unsaved = true
	}
}

// wantedLocked returns the lowest edition of a catalog that would be news.
func (m *Mirror) wantedLocked(namespace uint32) uint64 {
	if c, ok := m.catalogs[namespace]; ok {
		return c.GetHead().GetEdition() + 1
	}
	return 0
}

// Exchange adopts the catalogs of a peer's request, and returns the copies that it wants.
func (m *Mirror) Exchange(req *kvdv1.CatalogExchange) *kvdv1.CatalogExchange {
	for namespace, c := range req.GetCatalogs() {
		m.adopt(namespace, Catalog{c})
	}
	resp := &kvdv1.CatalogExchange{Catalogs: map[uint32]*kvdv1.Catalog{}}
	size := 0
	for namespace, edition := range req.GetWanted() {
		if c, ok := m.Get(namespace); ok && c.Head.Edition >= edition && size < maxExchangeBytes {
			resp.Catalogs[namespace] = c.Catalog
			size += proto.Size(c.Catalog)
		}
	}
	return resp
}

// Spread gives a committed catalog to this node and to the peers that answer in time.
func (m *Mirror) Broadcast(ctx context.Context, namespace uint32, c Catalog) {
	m.adopt(namespace, c)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), exchangeTimeout)
	defer cancel()
	req := &kvdv1.CatalogExchange{Catalogs: map[uint32]*kvdv1.Catalog{namespace: c.forReaders()}}
	var calls sync.WaitGroup
	for _, peer := range m.cfg.Members.ConnectedPeers() {
		calls.Go(func() { m.call(ctx, peer, req) })
	}
	calls.Wait()
}

// pull asks a random peer for newer copies.
func (m *Mirror) pull(ctx context.Context, namespaces []uint32) {
	peers := m.cfg.Members.ConnectedPeers()
	if len(peers) == 0 || len(namespaces) == 0 {
		return
	}
	req := &kvdv1.CatalogExchange{Wanted: map[uint32]uint64{}}
	m.mu.Lock()
	for _, namespace := range namespaces {
		req.Wanted[namespace] = m.wantedLocked(namespace)
	}
	m.mu.Unlock()
	m.call(ctx, peers[rand.N(len(peers))], req)
}

// call exchanges copies with a peer. Later calls make up for a failure.
func (m *Mirror) call(ctx context.Context, peer uint64, req *kvdv1.CatalogExchange) {
	conn, err := m.cfg.Dialer.ConnTo(raft.NodeID(peer))
	if err != nil {
		return
	}
	if resp, err := kvdv1.NewRevisionsClient(conn).ExchangeCatalogs(ctx, req); err == nil {
		m.Exchange(resp)
	}
}

// save deletes the copies of dropped namespaces, and writes the others to disk if they have changed.
func (m *Mirror) save() error {
	m.mu.Lock()
	before := len(m.catalogs)
	maps.DeleteFunc(m.catalogs, func(namespace uint32, _ *kvdv1.Catalog) bool {
		return m.cfg.Namespaces.Dropped(namespace)
	})
	changed := m.unsaved || len(m.catalogs) < before
	catalogs := &kvdv1.CatalogExchange{Catalogs: maps.Clone(m.catalogs)}
	m.unsaved = false
	m.mu.Unlock()
	if !changed {
		return nil
	}
	encoded, err := proto.Marshal(catalogs)
	if err == nil {
		err = datadir.WriteRecord(m.cfg.FS, m.path(), savedMirror{m.cfg.ClusterID, encoded})
	}
	if err != nil {
		m.mu.Lock()
		m.unsaved = true
		m.mu.Unlock()
	}
	return err
}
