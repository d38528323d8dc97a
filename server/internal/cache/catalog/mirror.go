package catalog

import (
	"context"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
)

// Reading without a quorum
//
// Cached chunks do not depend on Raft, but a client also needs a namespace's head and indexes,
// which are replicated. If those required a quorum, losing a few hosts would stop training jobs
// although the bucket and most of the cache were fine. So every node keeps a mirror: a read-only
// duplicate of all catalogs, in memory and on its disk. A counter in the head, the version, orders
// the states of a catalog. It grows with each change that matters to readers, which excludes
// changes of jobs and leases.
//
// Mirrors stay current in two ways:
//
//  1. The node that commits a new version sends it to all live nodes before Store.Update
//     returns, and waits up to a second for them (Mirror.Broadcast).
//  2. Every second, each node asks one random peer for newer versions, consults its own replica if
//     it has one, and saves the result (Store.SyncMirror). This is anti-entropy (Demers et al.,
//     1987), and repairs whatever a broadcast has missed. A cache node asks a server, or another
//     cache node if it reaches none.
//
// A client uses them as follows:
//
//  1. It tries a linearizable read of the head. If that gets no answer in time, the client asks a
//     few nodes for their mirrors (jobs.Service.GetCatalog), and uses the newest version that
//     it has seen. It keeps probing for the quorum in the background.
//  2. It reads indexes from the nodes' caches, as it always does. A node fills a miss from any one
//     replica.
//  3. If that node can reach no replica, it reads the index from the archive, which is the cluster's
//     saved state in a bucket (archive.go). Clients thus need no credentials for that bucket.
//
// Suppose that a new tag commits version 8 while node C is cut off, and that the catalog's shard
// then loses its quorum. A client that can reach only C reads version 7, and can open every revision
// but not that tag. Once C reaches any peer, it pulls version 8, and the client gets that with its next
// request. New tags and revisions change the catalog, so they need the quorum to return.
//
// These rules make a mirror safe to read:
//
//   - A mirror holds only committed catalogs. A reader may get an old revision, but never one that
//     Raft later discards.
//   - A catalog in a mirror is replaced only by a higher version, so delayed messages cannot take a
//     node back in time.
//   - A saved mirror is used only in the cluster that wrote it, because the versions of different
//     clusters cannot be compared.
//
// The price is that a read that falls back to a mirror can miss a recent tag. A program that
// cannot accept this asks for linearizable consistency.
//
// The rejected alternative is to store the heads in the meta group, whose state all nodes mirror
// anyway. That would put every listing and lease of every namespace on a single Raft log.

const (
	mirrorFile = "catalogs.json"
	// exchangeTimeout limits an exchange of catalogs with another node. It is thus how long a node
	// that hangs can delay a change of a catalog.
	exchangeTimeout = time.Second
	// maxExchangeBytes limits the response to a node that asks for newer catalogs: once it has this
	// size, no further catalog is added.
	maxExchangeBytes = maxCatalogBytes
)

// Namespaces knows which namespaces have been dropped. meta.Namespaces implements it.
type Namespaces interface {
	// Dropped reports whether a namespace is gone for good.
	Dropped(namespace uint32) bool
}

// Members knows which nodes are reachable. membership.Manager implements it.
type Members interface {
	// LivePeers returns the IDs of the other nodes that are running.
	LivePeers() []uint64
	// Connected reports whether this node keeps a connection to a node even while it is idle.
	Connected(id uint64) bool
}

// MirrorConfig configures a Mirror. All fields are required.
type MirrorConfig struct {
	FS         vfs.FS
	Dir        string
	ClusterID  string
	Namespaces Namespaces
	Members    Members
	Dialer     peer.Dialer
	Logger     *slog.Logger
}

// A Mirror is this node's read-only duplicate of all catalogs, which lets clients read without a
// quorum. Each of its catalogs is a committed state without jobs or leases, and may be outdated. A
// Mirror is safe for concurrent use.
type Mirror struct {
	cfg MirrorConfig

	mu       sync.Mutex
	catalogs map[uint32]*kvdv1.Catalog // by namespace ID; the values are immutable
	unsaved  bool
}

// savedMirror is the content of mirrorFile.
type savedMirror struct {
	// ClusterID identifies the cluster that wrote the file. The catalog versions of different
	// clusters cannot be compared.
	ClusterID string `json:"cluster_id"`
	Catalogs  []byte `json:"copies"` // a kvdv1.CatalogExchange
}

// OpenMirror loads this node's duplicate of all catalogs from its disk. If the file is damaged or
// belongs to another cluster, the mirror starts empty.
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

// forReaders returns a deep clone of the part of the catalog that readers need, which excludes jobs
// and leases. Mirrors hold this part, and the catalog's version grows whenever it changes.
func (c Catalog) forReaders() *kvdv1.Catalog {
	part := proto.CloneOf(&kvdv1.Catalog{
		Head:      c.Head,
		Revisions: c.Revisions,
		Tags:      c.Tags,
	})
	for _, r := range part.Revisions {
		r.LeasedUntilUnixMs = 0
	}
	return part
}

// Get returns a namespace's catalog, if the mirror has it. The caller must not modify it.
func (m *Mirror) Get(namespace uint32) (_ Catalog, ok bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	c, ok := m.catalogs[namespace]
	return Catalog{c}, ok
}

// adopt stores a committed catalog in the mirror, unless the mirror has the same or a later version
// of that catalog.
func (m *Mirror) adopt(namespace uint32, c Catalog) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if c.GetHead() != nil && c.Head.Version >= m.wantedLocked(namespace) {
		m.catalogs[namespace] = c.forReaders()
		m.unsaved = true
	}
}

// wantedLocked returns the lowest version of a namespace's catalog that would be newer than the one
// on this node.
func (m *Mirror) wantedLocked(namespace uint32) uint64 {
	if c, ok := m.catalogs[namespace]; ok {
		return c.GetHead().GetVersion() + 1
	}
	return 0
}

// Exchange handles a message from another node's mirror. It adopts the newer catalogs in the
// message, and returns those that the other node has asked for.
func (m *Mirror) Exchange(req *kvdv1.CatalogExchange) *kvdv1.CatalogExchange {
	for namespace, c := range req.GetCatalogs() {
		m.adopt(namespace, Catalog{c})
	}
	resp := &kvdv1.CatalogExchange{Catalogs: map[uint32]*kvdv1.Catalog{}}
	size := 0
	for namespace, version := range req.GetWanted() {
		if c, ok := m.Get(namespace); ok && c.Head.Version >= version && size < maxExchangeBytes {
			resp.Catalogs[namespace] = c.Catalog
			size += proto.Size(c.Catalog)
		}
	}
	return resp
}

// Broadcast stores a committed catalog in this mirror, and sends it to all live nodes. It
// waits for them for at most exchangeTimeout.
func (m *Mirror) Broadcast(ctx context.Context, namespace uint32, c Catalog) {
	m.adopt(namespace, c)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), exchangeTimeout)
	defer cancel()
	req := &kvdv1.CatalogExchange{Catalogs: map[uint32]*kvdv1.Catalog{namespace: c.forReaders()}}
	var calls sync.WaitGroup
	for _, peer := range m.cfg.Members.LivePeers() {
		calls.Go(func() { m.call(ctx, peer, req) })
	}
	calls.Wait()
}

// pull asks a random peer for newer versions of the given namespaces' catalogs.
func (m *Mirror) pull(ctx context.Context, namespaces []uint32) {
	peers := m.sources()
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

// sources returns the nodes to pull from. Those that are connected anyway come first, or a cache
// node would keep opening connections to all others.
func (m *Mirror) sources() []uint64 {
	live := m.cfg.Members.LivePeers()
	if !slices.ContainsFunc(live, m.cfg.Members.Connected) {
		return live
	}
	return slices.DeleteFunc(live, func(id uint64) bool { return !m.cfg.Members.Connected(id) })
}

// call exchanges catalogs with a peer. It ignores failures, because every node pulls from its peers
// regularly.
func (m *Mirror) call(ctx context.Context, peer uint64, req *kvdv1.CatalogExchange) {
	conn := m.cfg.Dialer.ConnTo(peer)
	if resp, err := kvdv1.NewRevisionsClient(conn).ExchangeCatalogs(ctx, req); err == nil {
		m.Exchange(resp)
	}
}

// save removes the catalogs of dropped namespaces, and writes the mirror to disk if it has changed.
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
