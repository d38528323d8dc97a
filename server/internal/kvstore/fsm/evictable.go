package fsm

import (
	"encoding/binary"
	"fmt"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// Evictable values
//
// In a namespace that evicts, a large value has no blob: its chunks are in the cache tier, and its manifest is
// stored like a small value. Package evictable has the overview. The shard does three things for that package. It
// lists the namespace's records in the order in which they were written, and it indexes them by the owners of
// their chunks. Its leader also collects the manifests that are no longer stored, so that their chunks can be
// released.

const (
	auxEvictable = 'E' // namespace ID | version | key -> EvictableRecord without its key
	auxOwned     = 'O' // namespace ID | node ID | key of a value of which the node owns chunks -> empty
)

func ownedKey(namespace uint32, owner uint64, key []byte) []byte {
	prefix := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint32(nil, namespace), owner)
	return append(prefix, key...)
}

// evictablePrefixSize is the length of an evictableKey without the value's key.
const evictablePrefixSize = 12

// evictableKey includes the value's key, because the values of a batch share their version.
func evictableKey(namespace uint32, version uint64, key []byte) []byte {
	b := binary.BigEndian.AppendUint32(make([]byte, 0, evictablePrefixSize+len(key)), namespace)
	b = binary.BigEndian.AppendUint64(b, version)
	return append(b, key...)
}

// putEvictable is like put for the manifest of an evictable value.
func (s *Shard) putEvictable(b *engine.Batch, index uint64, now int64, op *kvdv1.PutOp) (WriteResult, error) {
	m, err := decodeManifest(op.GetValue())
	if err != nil {
		return WriteResult{}, err
	}
	r, err := s.put(b, index, now, op)
	if err != nil || r.Version == index {
		return r, err
	}
	// The put has stored nothing. Its chunks are still needed if an earlier put has committed them.
	v, _, _, err := statWithManifest(b, op.GetNamespaceId(), op.GetKey())
	if current, _ := manifestOf(v); err == nil && current.ID != m.ID {
		s.noteObsolete(op.GetNamespaceId(), op.GetKey(), m)
	}
	return r, err
}

// addEvictable lists a new value if it is evictable, and adds its chunks to the usage.
func (s *Shard) addEvictable(b *engine.Batch, now int64, namespace uint32, key []byte, v engine.Value) error {
	if v.Flags&layout.FlagEvictable == 0 {
		return nil
	}
	shares, err := ListEvictable(b, now, namespace, key, v)
	s.usage.addEvictable(namespace, shares, +1)
	return err
}

// ListEvictable adds an evictable value that was written at the given time to the list and to the index by owner.
// It returns the shares of the value's owners.
func ListEvictable(
	b *engine.Batch, writtenUnixMs int64, namespace uint32, key []byte, v engine.Value,
) ([]*kvdv1.OwnerShare, error) {
	m, _ := manifestOf(v)
	shares := sharesOf(m)
	for _, share := range shares {
		if err := b.PutAux(auxOwned, ownedKey(namespace, share.GetNodeId(), key), nil); err != nil {
			return nil, err
		}
	}
	return shares, putRecord(b, auxEvictable, evictableKey(namespace, v.Version, key), &kvdv1.EvictableRecord{
		Version:       v.Version,
		WrittenUnixMs: writtenUnixMs,
		ChargedBytes:  int64(len(key)) + chargedSize(v, len(v.Data)) + m.Size,
		InlineBytes:   int64(len(v.Data)),
		ChunkBytes:    m.Size,
		Shares:        shares,
	})
}

// sharesOf returns the size of the chunks that each owner has of a value, in the order of their first chunks.
func sharesOf(m layout.Manifest) (shares []*kvdv1.OwnerShare) {
	for i, receipt := range m.Receipts {
		isOwner := func(share *kvdv1.OwnerShare) bool { return share.GetNodeId() == receipt.Owner }
		at := slices.IndexFunc(shares, isOwner)
		if at < 0 {
			at = len(shares)
			shares = append(shares, &kvdv1.OwnerShare{NodeId: receipt.Owner})
		}
		shares[at].Bytes += int64(m.ChunkLen(int64(i)))
	}
	return shares
}

// removeEvictable undoes addEvictable.
func (s *Shard) removeEvictable(b *engine.Batch, namespace uint32, key []byte, v engine.Value) error {
	if m, ok := manifestOf(v); ok {
		shares := sharesOf(m)
		s.usage.addEvictable(namespace, shares, -1)
		s.noteObsolete(namespace, key, m)
		for _, share := range shares {
			if err := b.DeleteAux(auxOwned, ownedKey(namespace, share.GetNodeId(), key)); err != nil {
				return err
			}
		}
	}
	return b.DeleteAux(auxEvictable, evictableKey(namespace, v.Version, key))
}

// addEvictable adds the chunks of a value to the usage if sign is +1, and subtracts them if sign is -1.
func (t *usageTable) addEvictable(namespace uint32, shares []*kvdv1.OwnerShare, sign int64) {
	for _, share := range shares {
		bytes := share.GetBytes()
		t.update(namespace, Usage{Bytes: bytes, LogicalBytes: bytes, EvictableBytes: bytes}, sign)
		t.addOwned(namespaceOwner{namespace, share.GetNodeId()}, sign*bytes)
	}
}

// A namespaceOwner is a node in its role as the owner of chunks in one namespace.
type namespaceOwner struct {
	namespace uint32
	node      uint64
}

func (t *usageTable) addOwned(owner namespaceOwner, bytes int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.owned == nil {
		t.owned = map[namespaceOwner]int64{}
	}
	t.owned[owner] += bytes
	if t.owned[owner] == 0 {
		delete(t.owned, owner)
	}
}

// OwnedBytes returns, by node ID, the size of the chunks that a namespace's records name on each owner.
func (s *Shard) OwnedBytes(namespace uint32) map[uint64]int64 {
	s.usage.mu.Lock()
	defer s.usage.mu.Unlock()
	byNode := map[uint64]int64{}
	for owner, bytes := range s.usage.owned {
		if owner.namespace == namespace {
			byNode[owner.node] = bytes
		}
	}
	return byNode
}

// ScanOwned calls f, in order, for the keys of a namespace whose records name an owner, until f returns false. It
// begins with the first key that is greater than after. A key is valid only until f returns.
func (s *Shard) ScanOwned(namespace uint32, owner uint64, after []byte, f func(key []byte) bool) error {
	prefix := ownedKey(namespace, owner, nil)
	start := append(ownedKey(namespace, owner, after), 0)
	return s.Store.ScanAux(auxOwned, prefix, start, func(key, _ []byte) (bool, error) {
		return f(key[len(prefix):]), nil
	})
}

// EvictableRecord returns the record that ScanEvictable lists for a key, or nil if the key has no value.
func (s *Shard) EvictableRecord(namespace uint32, key []byte) (*kvdv1.EvictableRecord, error) {
	v, _, ok, err := s.Store.Stat(namespace, key)
	if !ok {
		return nil, err
	}
	encoded, ok, err := s.Store.GetAux(auxEvictable, evictableKey(namespace, v.Version, key))
	if !ok {
		return nil, err
	}
	_, r, err := decodeEvictable(evictableKey(namespace, v.Version, key), encoded)
	return r, err
}

func (t *usageTable) addEvictables(store *engine.Group) error {
	return store.ScanAux(auxEvictable, nil, nil, visitEvictable(func(namespace uint32, r *kvdv1.EvictableRecord) bool {
		t.addEvictable(namespace, r.GetShares(), +1)
		return true
	}))
}

// subtractEvictables takes the evictable values out of a snapshot's counts.
func subtractEvictables(snap *engine.Snapshot, m *engine.Meta) error {
	return snap.Aux(auxEvictable, visitEvictable(func(_ uint32, r *kvdv1.EvictableRecord) bool {
		m.Keys--
		m.Bytes -= uint64(len(r.GetKey())) + uint64(r.GetInlineBytes())
		return true
	}))
}

// ScanEvictable calls f for a namespace's records in the order of their versions, beginning at a version, until
// f returns false. The records of a batch have the same version, and are in the order of their keys.
func (s *Shard) ScanEvictable(namespace uint32, from uint64, f func(*kvdv1.EvictableRecord) bool) error {
	prefix := binary.BigEndian.AppendUint32(nil, namespace)
	visit := visitEvictable(func(_ uint32, r *kvdv1.EvictableRecord) bool { return f(r) })
	return s.Store.ScanAux(auxEvictable, prefix, evictableKey(namespace, from, nil), visit)
}

// visitEvictable adapts f to a scan of auxEvictable.
func visitEvictable(f func(namespace uint32, r *kvdv1.EvictableRecord) bool) func(key, value []byte) (bool, error) {
	return func(key, value []byte) (bool, error) {
		namespace, r, err := decodeEvictable(key, value)
		return err == nil && f(namespace, r), err
	}
}

func decodeEvictable(key, value []byte) (namespace uint32, r *kvdv1.EvictableRecord, err error) {
	if len(key) <= evictablePrefixSize {
		return 0, nil, fmt.Errorf("%w: malformed key in the list of evictable values", engine.ErrCorrupt)
	}
	r = &kvdv1.EvictableRecord{}
	err = decodeRecord(value, r)
	r.Key = slices.Clone(key[evictablePrefixSize:])
	return binary.BigEndian.Uint32(key), r, err
}

// An ObsoleteValue is an evictable value that was replaced, removed or refused.
type ObsoleteValue struct {
	Namespace uint32
	Key       string
	Manifest  layout.Manifest
}

type obsoleteValues struct {
	mu     sync.Mutex
	values []ObsoleteValue
}

func (s *Shard) noteObsolete(namespace uint32, key []byte, m layout.Manifest) {
	if s.ServedTerm() == 0 {
		return
	}
	s.obsolete.mu.Lock()
	defer s.obsolete.mu.Unlock()
	s.obsolete.values = append(s.obsolete.values, ObsoleteValue{namespace, string(key), m})
}

// TakeObsolete returns the values that have become obsolete since the last call, while this replica was the leader.
func (s *Shard) TakeObsolete() []ObsoleteValue {
	s.obsolete.mu.Lock()
	defer s.obsolete.mu.Unlock()
	values := s.obsolete.values
	s.obsolete.values = nil
	return values
}
