package catalog

import (
	"bytes"
	"context"
	"math/rand/v2"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// maxConflictDelay is the longest pause after a catalog update has lost a compare-and-swap to a
	// concurrent update.
	maxConflictDelay = 5 * time.Millisecond
	// maxCatalogBytes limits what Collect cannot remove. Together with maxUntaggedBytes, it keeps a
	// catalog well within the size of a Raft log entry and a gRPC message.
	maxCatalogBytes = 1 << 20
)

// Records reads and writes the shards of this node. kv.Shards implements it.
type Records interface {
	ShardOf(key []byte) uint32
	Leads(key []byte) bool
	ReadRecord(context.Context, *kvdv1.GetRequest) (*kvdv1.GetResponse, error)
	WriteRecord(context.Context, *kvdv1.WriteRecordRequest) (*kvdv1.WriteResponse, error)
	LedIndexes(namespace uint32) ([]uint64, error)
}

// Collections cancels the collection of idle namespaces. meta.Client implements it.
type Collections interface {
	// CancelCollection fails if the namespace has been dropped.
	CancelCollection(ctx context.Context, namespace uint32) error
}

// Store reads and writes catalogs and listing indexes, whichever nodes hold them. It performs no
// authorization, and returns status errors. All fields are required. It is safe for concurrent use.
type Store struct {
	Local       Records
	Router      *router.Router
	Chunks      *chunks.Reader
	Archive     Archive
	Collections Collections
	// BlobTTL is how long a partial write of a listing index to the cluster is kept without being
	// renewed.
	BlobTTL time.Duration
	Mirror  *Mirror

	preferArchive archivePreference
}

// Leads reports whether this node leads the shard of a namespace's catalog.
func (s *Store) Leads(namespace uint32) bool { return s.Local.Leads(layout.CatalogKey(namespace)) }

// Read returns a namespace's catalog, linearizably. The caller owns it.
func (s *Store) Read(ctx context.Context, namespace uint32) (Catalog, error) {
	c, _, err := s.read(ctx, namespace, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE)
	return c, err
}

// Peek returns a namespace's catalog from any replica, so the result may be outdated. Unlike
// [Store.Read], it does not wake an idle Raft group.
func (s *Store) Peek(ctx context.Context, namespace uint32) (Catalog, error) {
	c, _, err := s.read(ctx, namespace, kvdv1.Consistency_CONSISTENCY_STALE)
	return c, err
}

func (s *Store) read(
	ctx context.Context, namespace uint32, consistency kvdv1.Consistency,
) (Catalog, *kvdv1.GetResponse, error) {
	stored, err := s.get(ctx, &kvdv1.GetRequest{
		NamespaceId: namespace, Key: layout.CatalogKey(namespace), Consistency: consistency,
	})
	if err != nil {
		return Catalog{}, nil, err
	}
	c, err := decode(stored.GetValue())
	if err != nil {
		return Catalog{}, nil, err
	}
	return c, stored, nil
}

func decode(stored []byte) (Catalog, error) {
	c := New()
	if err := (proto.UnmarshalOptions{Merge: true}).Unmarshal(stored, c.Catalog); err != nil {
		return Catalog{}, rpcerr.New(kvdv1.ErrorDetail_REASON_CORRUPT, "decode the namespace's catalog: %v", err)
	}
	return c, nil
}

// Search returns a namespace's catalog. It first tries this node's cached, possibly outdated copy,
// and returns that if has returns true for it. Otherwise it reads the current catalog, which needs
// a quorum. The caller must not modify the result, which may lack jobs and leases.
func (s *Store) Search(ctx context.Context, namespace uint32, has func(Catalog) bool) (Catalog, error) {
	if c, ok := s.Mirror.Get(namespace); ok && has(c) {
		return c, nil
	}
	return s.Read(ctx, namespace)
}

// SyncMirror updates this node's duplicate of the given namespaces' catalogs from one random peer
// and from the local replicas, and saves it to disk. A catalog that is still unknown is read from
// another node's replica. Calls must not overlap.
func (s *Store) SyncMirror(ctx context.Context, namespaces []uint32) error {
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()
	s.Mirror.pull(ctx, namespaces)
	for _, namespace := range namespaces {
		req := &kvdv1.GetRequest{
			NamespaceId: namespace,
			Key:         layout.CatalogKey(namespace),
			Consistency: kvdv1.Consistency_CONSISTENCY_STALE,
		}
		stored, err := s.Local.ReadRecord(context.WithoutCancel(ctx), req)
		if _, known := s.Mirror.Get(namespace); err != nil && !known {
			stored, err = s.get(ctx, req)
		}
		if err != nil {
			continue
		}
		if c, err := decode(stored.GetValue()); err == nil {
			s.Mirror.adopt(namespace, c)
		}
	}
	return s.Mirror.save()
}

// New returns the catalog of a new namespace.
func New() Catalog {
	return Catalog{&kvdv1.Catalog{Head: &kvdv1.Head{}}}
}

// Update applies change to a namespace's catalog atomically, and returns the result. It writes
// nothing if change fails or changes nothing. If the change is visible to readers, Update sends the
// new catalog to the mirrors of all nodes before it returns.
//
// change is called again, with a freshly read catalog, after a concurrent update or a write whose
// outcome is unknown. It must therefore recognize a catalog that already has its effect.
//
// A collection of the namespace records its ID in the catalog once it has found nothing to keep. A later update
// that leaves a revision or a running job first cancels the collection, and fails if that comes too late.
func (s *Store) Update(ctx context.Context, namespace uint32, change func(Catalog) error) (Catalog, error) {
	encoding := proto.MarshalOptions{Deterministic: true}
	for {
		c, stored, err := s.read(ctx, namespace, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE)
		if err != nil {
			return Catalog{}, err
		}
		before := c.forReaders()
		collection := c.CollectionId
		if err := change(c); err != nil {
			return Catalog{}, err
		}
		if collection != 0 && c.CollectionId == collection && len(c.Revisions)+len(c.Running()) > 0 {
			if err := s.Collections.CancelCollection(ctx, namespace); err != nil {
				return Catalog{}, err
			}
			c.CollectionId = 0
		}
		newVersion := !proto.Equal(before, c.forReaders())
		if newVersion {
			c.Head.Version++
		}
		op := &kvdv1.CatalogOp{NamespaceId: namespace, IfVersion: stored.GetVersion()}
		if op.Catalog, err = encoding.Marshal(c.Catalog); err != nil {
			return Catalog{}, err
		}
		if op.Head, err = encoding.Marshal(c.Head); err != nil {
			return Catalog{}, err
		}
		if bytes.Equal(op.Catalog, stored.GetValue()) {
			return c, nil
		}
		cmd := &kvdv1.Command{Op: &kvdv1.Command_Catalog{Catalog: op}}
		outcome, err := s.write(ctx, layout.CatalogKey(namespace), cmd)
		if err != nil {
			return Catalog{}, err
		}
		if outcome == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
			if newVersion {
				s.Mirror.Broadcast(ctx, namespace, c)
			}
			return c, nil
		}
		syncutil.Sleep(ctx, rand.N(maxConflictDelay))
	}
}

// CheckSize returns an error if the head, the tags and their revisions have grown too large. Call it
// only in updates that add to those. Other updates, such as deleting a tag, must succeed even then, or
// a user could not shrink the catalog.
func (c Catalog) CheckSize() error {
	if c.permanentBytes() > maxCatalogBytes {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED,
			"too many revisions in this bucket are tagged; delete tags with kvctl tag URL --delete NAME, "+
				"or give the dataset room of its own with kvctl namespace create URL")
	}
	return nil
}

func (c Catalog) permanentBytes() int {
	return proto.Size(&kvdv1.Catalog{Head: c.Head, Tags: c.Tags, Revisions: c.Tagged().Revisions})
}

// Limits returns the highest use of the limits on tags among the given namespaces, according to the mirror.
func (s *Store) Limits(namespaces []*kvdv1.NamespaceInfo) []*kvdv1.FixedLimit {
	count := &kvdv1.FixedLimit{Kind: kvdv1.FixedLimit_KIND_TAGS, Limit: maxTags}
	size := &kvdv1.FixedLimit{Kind: kvdv1.FixedLimit_KIND_TAG_BYTES, Limit: maxCatalogBytes}
	raise := func(limit *kvdv1.FixedLimit, url string, used int) {
		if int64(used) > limit.Used {
			limit.Used = int64(used)
			limit.Url = url
		}
	}
	for _, ns := range namespaces {
		c, _ := s.Mirror.Get(ns.GetId())
		if len(c.GetTags()) == 0 {
			continue
		}
		raise(size, ns.GetOrigin(), c.permanentBytes())
		byURL := map[string]int{}
		for _, tag := range c.Tags {
			byURL[tag.Url]++
			raise(count, tag.Url, byURL[tag.Url])
		}
	}
	return []*kvdv1.FixedLimit{count, size}
}

func (s *Store) get(ctx context.Context, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	route := router.Route{Shard: s.Local.ShardOf(req.GetKey())}
	return router.Call(ctx, s.Router, route, kvdv1.Peer_ReadRecord_FullMethodName, req, s.Local.ReadRecord)
}

// write commits a command in the shard of a key. Retries can commit the command more than once.
func (s *Store) write(ctx context.Context, key []byte, cmd *kvdv1.Command) (kvdv1.WriteOutcome, error) {
	route := router.Route{Shard: s.Local.ShardOf(key)}
	req := &kvdv1.WriteRecordRequest{Shard: route.Shard, Command: cmd}
	resp, err := router.Call(ctx, s.Router, route, kvdv1.Peer_WriteRecord_FullMethodName, req, s.Local.WriteRecord)
	return resp.GetOutcome(), err
}
