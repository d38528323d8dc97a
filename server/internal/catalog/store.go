package catalog

import (
	"bytes"
	"context"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// callTimeout bounds one read or write, including the search for the shard's leader.
	callTimeout    = 30 * time.Second
	attemptTimeout = 5 * time.Second
	retryDelay     = 50 * time.Millisecond
	// maxCatalogBytes keeps a catalog well within the size of a log entry and a gRPC message.
	maxCatalogBytes = 1 << 20
)

// Records reads and writes the shards of this node. kv.Service implements it.
type Records interface {
	ShardOf(key []byte) uint32
	Leads(key []byte) bool
	ReadRecord(context.Context, *kvdv1.GetRequest) (*kvdv1.GetResponse, error)
	ReadIntact(namespace uint32, key, dst []byte) bool
	WriteRecord(context.Context, *kvdv1.WriteRecordRequest) (*kvdv1.WriteResponse, error)
	LedIndexes(namespace uint32) ([]uint64, error)
}

// Store reads and writes catalogs and indexes, whichever nodes hold them. It performs no
// authorization, and returns status errors. All fields are required. It is safe for concurrent use.
type Store struct {
	NodeID    uint64
	ClusterID string
	Local     Records
	ShardMap  *meta.ShardMap
	Dial      func(raft.NodeID) (grpc.ClientConnInterface, error)
	// UploadTTL is how long an upload stays open without being renewed.
	UploadTTL time.Duration
}

// Leads reports whether this node leads the shard of the catalogs.
func (s *Store) Leads() bool { return s.Local.Leads([]byte(layout.CatalogKey)) }

// Read returns a namespace's catalog, linearizably. The caller owns it.
func (s *Store) Read(ctx context.Context, namespace uint32) (Catalog, error) {
	c, _, err := s.read(ctx, namespace, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE)
	return c, err
}

// Peek is like Read, but the catalog may be outdated. It does not wake an idle shard.
func (s *Store) Peek(ctx context.Context, namespace uint32) (Catalog, error) {
	c, _, err := s.read(ctx, namespace, kvdv1.Consistency_CONSISTENCY_STALE)
	return c, err
}

func (s *Store) read(ctx context.Context, namespace uint32, consistency kvdv1.Consistency) (Catalog, *kvdv1.GetResponse, error) {
	stored, err := s.get(ctx, &kvdv1.GetRequest{NamespaceId: namespace, Key: []byte(layout.CatalogKey), Consistency: consistency})
	if err != nil {
		return Catalog{}, nil, err
	}
	c := New()
	if err := (proto.UnmarshalOptions{Merge: true}).Unmarshal(stored.GetValue(), c.Catalog); err != nil {
		return Catalog{}, nil, rpcerr.New(kvdv1.ErrorDetail_REASON_CORRUPT, "decode the namespace's catalog: %v", err)
	}
	c.dropForeignWatermarks(s.ClusterID)
	return c, stored, nil
}

// New returns the catalog of a new namespace.
func New() Catalog {
	return Catalog{&kvdv1.Catalog{Head: &kvdv1.Head{}, Parts: map[uint64]*kvdv1.IndexPart{}, Tags: map[string]string{}}}
}

// Update applies change to a namespace's catalog atomically, and returns the result. It writes
// nothing if change fails or changes nothing.
//
// change is called again, with a new catalog, after a concurrent update or a write whose outcome is
// unknown. It must therefore recognize a catalog that already has its effect.
func (s *Store) Update(ctx context.Context, namespace uint32, change func(Catalog) error) (Catalog, error) {
	encoding := proto.MarshalOptions{Deterministic: true}
	for {
		c, stored, err := s.read(ctx, namespace, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE)
		if err != nil {
			return Catalog{}, err
		}
		if err := change(c); err != nil {
			return Catalog{}, err
		}
		c.claimWatermarks(s.ClusterID)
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
		outcome, err := s.write(ctx, []byte(layout.CatalogKey), &kvdv1.Command{Op: &kvdv1.Command_Catalog{Catalog: op}})
		if err != nil {
			return Catalog{}, err
		}
		if outcome == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
			return c, nil
		}
		syncutil.Sleep(ctx, rand.N(retryDelay/10))
	}
}

// CheckSize returns an error if the catalog has no room for more revisions or jobs. Other changes
// are small, and must remain possible so that room can be made.
func (c Catalog) CheckSize() error {
	if proto.Size(c.Catalog) > maxCatalogBytes {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED,
			"the namespace has too many revisions or jobs; delete tags with kvctl tag --delete, or wait for jobs to end")
	}
	return nil
}

// Watermark returns the log index up to which the origin has a namespace's writes, or zero if it takes none.
func (s *Store) Watermark(ctx context.Context, ns *kvdv1.NamespaceInfo) (uint64, error) {
	if !ns.GetWritable() {
		return 0, nil
	}
	stored, err := s.get(ctx, &kvdv1.GetRequest{NamespaceId: ns.GetId(), Key: layout.WatermarkKey(ns.GetId())})
	return layout.DecodeWatermark(stored.GetValue()), err
}

// Deleted reports whether a key of a writable namespace has a tombstone. The answer may be outdated.
func (s *Store) Deleted(ctx context.Context, namespace uint32, name string) (bool, error) {
	key := layout.WrittenKey(namespace, []byte(name))
	stored, err := s.get(ctx, &kvdv1.GetRequest{NamespaceId: namespace, Key: key, Consistency: kvdv1.Consistency_CONSISTENCY_STALE})
	return bytes.Equal(stored.GetManifest(), layout.Tombstone().Encode()), err
}

// ReadSpan reads part of a replicated chunk into dst, which has the span's length. It returns false if
// the chunk does not exist.
func (s *Store) ReadSpan(ctx context.Context, namespace uint32, span layout.Span, dst []byte) (bool, error) {
	key := layout.ChunkKey(span.ID, span.Index)
	if span.Length == span.ChunkLen && s.Local.ReadIntact(namespace, key, dst) {
		return true, nil
	}
	stored, err := s.getImmutable(ctx, namespace, key)
	if err != nil || len(stored.GetValue()) != span.ChunkLen {
		return false, err
	}
	copy(dst, stored.GetValue()[span.Offset:])
	return true, nil
}

// getImmutable reads a value from any replica. Only the leader can confirm that it is missing.
func (s *Store) getImmutable(ctx context.Context, namespace uint32, key []byte) (*kvdv1.GetResponse, error) {
	resp, err := s.get(ctx, &kvdv1.GetRequest{NamespaceId: namespace, Key: key, Consistency: kvdv1.Consistency_CONSISTENCY_STALE})
	if err != nil || resp.GetFound() {
		return resp, err
	}
	return s.get(ctx, &kvdv1.GetRequest{NamespaceId: namespace, Key: key, Consistency: kvdv1.Consistency_CONSISTENCY_LINEARIZABLE})
}

func (s *Store) get(ctx context.Context, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	var resp *kvdv1.GetResponse
	err := s.AtLeader(ctx, s.Local.ShardOf(req.GetKey()), func(ctx context.Context, peer grpc.ClientConnInterface) (err error) {
		if peer == nil {
			resp, err = s.Local.ReadRecord(ctx, req)
		} else {
			resp, err = kvdv1.NewRevisionsClient(peer).ReadRecord(ctx, req)
		}
		return err
	})
	return resp, err
}

// write commits a command in the shard of a key. It may commit it more than once.
func (s *Store) write(ctx context.Context, key []byte, cmd *kvdv1.Command) (kvdv1.WriteOutcome, error) {
	req := &kvdv1.WriteRecordRequest{Shard: s.Local.ShardOf(key), Command: cmd}
	var resp *kvdv1.WriteResponse
	err := s.AtLeader(ctx, req.Shard, func(ctx context.Context, peer grpc.ClientConnInterface) (err error) {
		if peer == nil {
			resp, err = s.Local.WriteRecord(ctx, req)
		} else {
			resp, err = kvdv1.NewRevisionsClient(peer).WriteRecord(ctx, req)
		}
		return err
	})
	return resp.GetOutcome(), err
}

// An Attempt sends a request to a peer, or serves it on this node if peer is nil.
type Attempt func(ctx context.Context, peer grpc.ClientConnInterface) error

// AtLeader tries this node, and then follows hints or tries the shard's voters until one succeeds.
func (s *Store) AtLeader(ctx context.Context, shard uint32, try Attempt) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	node := s.NodeID
	for tries := 0; ; tries++ {
		err := s.callNode(ctx, node, try)
		switch rpcerr.ReasonOf(err) {
		case kvdv1.ErrorDetail_REASON_READ_ONLY, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT:
			return err
		case kvdv1.ErrorDetail_REASON_CORRUPT:
			if len(s.ShardMap.Observed(shard).GetVoters()) == 1 { // otherwise another replica can answer
				return err
			}
		}
		if err == nil {
			return nil
		}
		if tries >= 2 && !syncutil.Sleep(ctx, retryDelay) {
			return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "shard %d is unavailable: %s", shard, rpcerr.Item(err).GetMessage())
		}
		voters := s.ShardMap.Observed(shard).GetVoters()
		if leader := rpcerr.DetailOf(err).GetLeaderNode(); leader != 0 {
			node = leader
		} else if len(voters) > 0 {
			node = voters[rand.N(len(voters))]
		}
	}
}

func (s *Store) callNode(ctx context.Context, node uint64, try Attempt) error {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	if err := ctx.Err(); err != nil {
		return err
	}
	if node == s.NodeID {
		return try(ctx, nil)
	}
	cc, err := s.Dial(raft.NodeID(node))
	if err != nil {
		return err
	}
	return try(ctx, cc)
}
