package clustertest

import (
	"context"
	"strconv"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// ErrNoQuorum is the error of a shard that is unavailable.
var ErrNoQuorum = rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "the shard has no quorum")

// A Shard is a map that implements catalog.Records. Every node leads it.
type Shard struct {
	mu      sync.Mutex
	records map[string]*kvdv1.GetResponse
	version uint64
	err     error
}

func newShard() *Shard { return &Shard{records: map[string]*kvdv1.GetResponse{}} }

// SetError makes all requests fail with err, or work again if err is nil.
func (s *Shard) SetError(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.err = err
}

// Delete removes a record, as damage would.
func (s *Shard) Delete(key []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.records, string(key))
}

// ShardOf implements catalog.Records.
func (*Shard) ShardOf([]byte) uint32 { return 1 }

// Leads implements catalog.Records.
func (*Shard) Leads([]byte) bool { return true }

// ReadRecord implements catalog.Records.
func (s *Shard) ReadRecord(_ context.Context, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil {
		return nil, s.err
	}
	resp := &kvdv1.GetResponse{}
	proto.Merge(resp, s.records[string(req.GetKey())])
	return resp, nil
}

// WriteRecord implements catalog.Records. An open blob never expires.
func (s *Shard) WriteRecord(_ context.Context, req *kvdv1.WriteRecordRequest) (*kvdv1.WriteResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil {
		return nil, s.err
	}
	s.version++
	record := &kvdv1.GetResponse{Found: true, Version: s.version}
	switch op := req.GetCommand().GetOp().(type) {
	case *kvdv1.Command_Catalog:
		key := string(layout.CatalogKey(op.Catalog.GetNamespaceId()))
		if s.records[key].GetVersion() != op.Catalog.GetIfVersion() {
			return &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT}, nil
		}
		record.Value = op.Catalog.GetCatalog()
		s.records[key] = record
	case *kvdv1.Command_Put:
		if op.Put.GetManifest() {
			record.Manifest = op.Put.GetValue()
		} else {
			record.Value = op.Put.GetValue()
		}
		s.records[string(op.Put.GetKey())] = record
	case *kvdv1.Command_Delete:
		delete(s.records, string(op.Delete.GetKey()))
	case *kvdv1.Command_Blob:
	default:
		return nil, rpcerr.Invalid("clustertest cannot apply %T", op)
	}
	return &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}, nil
}

// LedIndexes implements catalog.Records.
func (s *Shard) LedIndexes(namespace uint32) (ids []uint64, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for key := range s.records {
		digits, isIndex := strings.CutPrefix(key, string(layout.IndexKeyPrefix(namespace)))
		if id, err := strconv.ParseUint(digits, 16, 64); isIndex && err == nil {
			ids = append(ids, id)
		}
	}
	return ids, nil
}
