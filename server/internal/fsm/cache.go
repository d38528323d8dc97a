package fsm

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// Kinds of auxiliary records (metadata stored beside the shard's keys) for cache namespaces. The
// comments show each record as key -> value, where | means concatenation.
const (
	auxInvalidations = 'I' // namespace -> Invalidations
	auxListing       = 'L' // namespace | prefix -> one byte if fully listed (see Listings), else empty
)

// maxInvalidations bounds the number of invalidated prefixes that are tracked individually.
const maxInvalidations = 32

// CacheResult is the result of a CacheOp.
type CacheResult struct {
	// Stale means that no manifests were stored, because their prefix was refreshed or evicted
	// after the log index in CacheOp.Generation.
	Stale bool
	// Skipped counts the entries that were ignored because their key's manifest was written after
	// the log index in CacheOp.Generation.
	Skipped int
}

func namespacedKey(namespace uint32, prefix []byte) []byte {
	return append(binary.BigEndian.AppendUint32(nil, namespace), prefix...)
}

func (s *Shard) applyCache(b *engine.Batch, index uint64, op *kvdv1.CacheOp) (r CacheResult, err error) {
	if r.Stale, err = fenceFill(b, index, op); err != nil || r.Stale {
		return r, err
	}
	keys := make([][]byte, len(op.GetEntries()))
	for i, e := range op.GetEntries() {
		keys[i] = e.GetKey()
	}
	// The first listing of a prefix adds a run of consecutive new keys. ExpectAbsent checks the
	// whole run at once, which saves a lookup per key.
	if err := b.ExpectAbsent(op.GetNamespaceId(), keys); err != nil {
		return r, err
	}
	for _, e := range op.GetEntries() {
		old, _, stored, err := b.Stat(op.GetNamespaceId(), e.GetKey())
		switch err = cmp.Or(err, s.checkKey(e.GetKey())); {
		case err != nil:
		case old.Version > op.GetGeneration():
			r.Skipped++
		case len(e.GetManifest()) > 0:
			_, err = s.put(b, index, 0, &kvdv1.PutOp{
				NamespaceId: op.GetNamespaceId(), Key: e.GetKey(), Value: e.GetManifest(), Manifest: true,
				ModifiedUnixMs: e.GetModifiedUnixMs(),
			})
		case stored:
			err = s.remove(b, index, op.GetNamespaceId(), e.GetKey(), 0, layout.StateDeleted)
		}
		if err != nil {
			return r, err
		}
	}
	if op.GetComplete() || op.GetAction() == kvdv1.CacheOp_ACTION_EVICT {
		err = markListed(b, op.GetNamespaceId(), op.GetPrefix(), op.GetComplete())
	}
	return r, err
}

// fenceFill keeps a slow fill (an op that stores manifests) from undoing a later refresh or
// eviction. For a fill, it reports whether an overlapping prefix was invalidated after
// op.Generation. For any other op, it records the invalidation of op's prefix.
func fenceFill(b *engine.Batch, index uint64, op *kvdv1.CacheOp) (stale bool, err error) {
	key := namespacedKey(op.GetNamespaceId(), nil)
	prefix := op.GetPrefix()
	value, _, err := b.GetAux(auxInvalidations, key)
	if err != nil {
		return false, err
	}
	var log kvdv1.Invalidations
	if err := proto.Unmarshal(value, &log); err != nil {
		return false, fmt.Errorf("%w: decode the list of invalidated cache prefixes: %w", engine.ErrCorrupt, err)
	}
	type entry = kvdv1.Invalidations_Entry
	if op.GetAction() == kvdv1.CacheOp_ACTION_FILL {
		return slices.ContainsFunc(log.Entries, func(e *entry) bool {
			return e.Index > op.GetGeneration() && (bytes.HasPrefix(prefix, e.Prefix) || bytes.HasPrefix(e.Prefix, prefix))
		}), nil
	}
	log.Entries = slices.DeleteFunc(log.Entries, func(e *entry) bool { return bytes.HasPrefix(e.Prefix, prefix) })
	log.Entries = append(log.Entries, &entry{Prefix: prefix, Index: index})
	if len(log.Entries) > maxInvalidations {
		// Discard the oldest invalidation. Widen the second oldest to cover all keys, so that it
		// rejects every write that the discarded one would have rejected.
		log.Entries = log.Entries[1:]
		log.Entries[0].Prefix = nil
	}
	if value, err = proto.Marshal(&log); err != nil {
		return false, err
	}
	return false, b.PutAux(auxInvalidations, key, value)
}

// Listings records which prefixes are listed. A prefix is listed if the shard has a manifest for
// every origin object under it that hashes to the shard. A longer prefix overrides a shorter one,
// so part of a listed prefix can be evicted.
type Listings map[string]bool

// Covers reports whether key is under a prefix whose origin listing is cached.
func (l Listings) Covers(key []byte) bool {
	for n := len(key); n >= 0 && len(l) > 0; n-- {
		if listed, ok := l[string(key[:n])]; ok {
			return listed
		}
	}
	return false
}

// Complete reports whether the origin's listing is cached for every key with the given prefix.
func (l Listings) Complete(prefix []byte) bool {
	for p, listed := range l {
		if !listed && strings.HasPrefix(p, string(prefix)) {
			return false
		}
	}
	return l.Covers(prefix)
}

// Listings returns which origin listings are cached for the given prefix, for its parents and for
// the prefixes under it.
func (s *Shard) Listings(namespace uint32, prefix []byte) (Listings, error) {
	return loadListings(s.Store, namespace, prefix)
}

// KnownAbsent reports whether a complete listing of the origin has shown that key does not exist.
func (s *Shard) KnownAbsent(namespace uint32, key []byte) (bool, error) {
	s.applyMu.Lock() // both reads must see the same state
	defer s.applyMu.Unlock()
	if listings, err := s.Listings(namespace, key); err != nil || !listings.Covers(key) {
		return false, err
	}
	_, _, stored, err := s.Store.Stat(namespace, key)
	return !stored, err
}

// auxScanner is implemented by engine.Group and engine.Batch.
type auxScanner interface {
	ScanAux(kind byte, prefix, start []byte, f func(key, value []byte) (bool, error)) error
}

func loadListings(r auxScanner, namespace uint32, prefix []byte) (l Listings, err error) {
	l = Listings{}
	want := namespacedKey(namespace, prefix)
	for start := want[:4]; start != nil && err == nil; {
		from := start
		start = nil
		err = r.ScanAux(auxListing, want[:4], from, func(key, value []byte) (bool, error) {
			n := 0
			for n < len(key) && n < len(want) && key[n] == want[n] {
				n++
			}
			if n == len(key) || n == len(want) {
				l[string(key[4:])] = len(value) > 0
				return true, nil
			}
			if key[n] < want[n] { // seek past the unrelated prefixes
				start = want[:n+1]
			}
			return false, nil
		})
	}
	return l, err
}

// markListed records whether the origin's listing of the prefix is cached. This replaces what was
// recorded for longer prefixes under it.
func markListed(b *engine.Batch, namespace uint32, prefix []byte, listed bool) error {
	key := namespacedKey(namespace, prefix)
	err := b.ScanAux(auxListing, key, nil, func(key, _ []byte) (bool, error) { return true, b.DeleteAux(auxListing, key) })
	if err != nil {
		return err
	}
	if parents, err := loadListings(b, namespace, prefix); err != nil || parents.Covers(prefix) == listed {
		return err
	}
	if listed {
		return b.PutAux(auxListing, key, []byte{1})
	}
	return b.PutAux(auxListing, key, nil)
}

// IsCached reports whether v is the manifest of an origin object, as all values in a cache
// namespace are.
func IsCached(v engine.Value) bool {
	if v.Flags&layout.FlagManifest == 0 {
		return false
	}
	m, _ := layout.DecodeManifest(v.Data) // validated before it was stored
	return m.Cached()
}

// uncountCached subtracts the keys and bytes of cache namespaces from the counts in m.
func uncountCached(snap *engine.Snapshot, m *engine.Meta) (err error) {
	for next := new(engine.Position); next != nil && err == nil; {
		after := next
		next = nil
		err = snap.KeyValues(after, func(namespace uint32, key []byte, v engine.Value) (bool, error) {
			if !IsCached(v) {
				next = &engine.Position{Namespace: namespace + 1}
				return false, nil
			}
			m.Keys = m.Keys - 1
			m.Bytes = m.Bytes - uint64(len(key)+len(v.Data))
			return true, nil
		})
	}
	return err
}
