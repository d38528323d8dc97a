package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// Kinds of auxiliary records. The comments show each record as key -> value, where | means
// concatenation.
const (
	auxExpiry = 'x' // expiry time | namespace ID | key -> version
	auxWriter = 'w' // writer ID -> time of last use | acknowledged sequence number | OpenedAt | owner
	auxResult = 'r' // writer ID | sequence number -> result of that write

	auxRemovedWriters = 'W' // removedWritersKey -> the highest OpenedAt of a removed writer
)

// WriteResult is the result of a put or delete. Only its location differs between replicas.
type WriteResult struct {
	Outcome kvdv1.WriteOutcome
	Version uint64
	Sum     int64 // the value after an increment
	// Batch and Page are set by the entries of those kinds. Retries share them, so they must not be modified.
	Batch *kvdv1.BatchResult
	Page  *kvdv1.DeletePageResult
	// Location is the new object's position in this node's arena. It is valid if Resident is true.
	Location arena.Location
	Resident bool
}

// ShardConfig configures a Shard.
type ShardConfig struct {
	Number uint32
	// HashSeed and NumShards map keys to shards. They are the same on every node.
	HashSeed  uint64
	NumShards uint32

	Store  *engine.Group
	Arena  *arena.Arena
	Record *arena.Record
	// OnChange, if set, is called when the shard's leader or Raft membership changes. It must not
	// block.
	OnChange func()
}

// Shard is the state machine of a data group. It stores key-value pairs in the engine, publishes
// them in the arena and deduplicates retried writes.
type Shard struct {
	*StateMachine
	Number uint32

	cfg        ShardConfig
	writers    *writers
	spaces     atomic.Pointer[map[uint32]*arena.Shard] // by namespace; copy-on-write
	retired    atomic.Bool
	usage      usageTable
	queueIndex queueIndex
	saves      saveTable
	losses     lossCache
	obsolete   obsoleteValues

	// loadMu keeps FreeNamespace from dropping a hash index that Load is replacing. The lock order is
	// applyMu, loadMu.
	loadMu sync.Mutex

	// lastWrite is indexed by key hash. Each element holds the log index of the latest write to any
	// key that hashes to it, which lets Readmit detect a stale value without reading the engine.
	// Guarded by applyMu.
	lastWrite [256]uint64
}

var _ Applier = (*Shard)(nil)

// NewShard returns the state machine of a shard. Raft calls Open to load its state.
func NewShard(cfg ShardConfig) *Shard {
	s := &Shard{Number: cfg.Number, cfg: cfg, writers: newWriters(defaultWriterLimits)}
	s.StateMachine = New(uint64(cfg.Number), cfg.Store, s)
	s.Record = cfg.Record
	s.onChange = cfg.OnChange
	s.spaces.Store(&map[uint32]*arena.Shard{})
	return s
}

// Retire makes all reads of the replica fail, both over gRPC and directly from its memory. It must
// be called before any of the replica's data is deleted.
func (s *Shard) Retire() {
	s.Record.Retire()
	s.retired.Store(true)
	s.watches.notifyAll()
}

// Retired reports whether Retire has been called. A read of Store is valid only if Retired returns
// false afterwards; otherwise it may have seen partially deleted state.
func (s *Shard) Retired() bool { return s.retired.Load() }

// FreeMemory releases the memory that holds the shard's values. Retire must have been called.
func (s *Shard) FreeMemory() {
	s.applyMu.Lock()
	defer s.applyMu.Unlock()
	for _, sp := range s.Spaces() {
		sp.Drop()
	}
}

// FreeNamespace releases the arena memory of a dropped namespace and keeps it from using more. Once the
// shard stores nothing of the namespace, it forgets it.
func (s *Shard) FreeNamespace(namespace uint32) {
	// Freeing millions of values takes a while. The writes to other namespaces must go on meanwhile,
	// so applyMu is not held.
	s.loadMu.Lock()
	if sp := s.Space(namespace); sp != nil {
		sp.Drop()
	}
	s.loadMu.Unlock()

	s.applyMu.Lock()
	defer s.applyMu.Unlock()
	if s.Usage(namespace) == (Usage{}) {
		next := maps.Clone(s.Spaces())
		delete(next, namespace)
		s.spaces.Store(&next)
	}
}

// Spaces returns, by namespace, the hash indexes through which clients find the shard's values in
// memory. The caller must not modify the map.
func (s *Shard) Spaces() map[uint32]*arena.Shard { return *s.spaces.Load() }

// Space returns the hash index of a namespace's values in memory, or nil if the shard has none.
func (s *Shard) Space(namespace uint32) *arena.Shard { return s.Spaces()[namespace] }

// openSpace returns the hash index of a namespace's values in memory, and creates it if it is
// missing. The caller must hold applyMu.
func (s *Shard) openSpace(namespace uint32) *arena.Shard {
	if sp := s.Space(namespace); sp != nil {
		return sp
	}
	sp := s.cfg.Arena.OpenNamespace(namespace).OpenShard(s.Number, s.Record)
	next := map[uint32]*arena.Shard{namespace: sp}
	for id, other := range s.Spaces() {
		next[id] = other
	}
	s.spaces.Store(&next)
	return sp
}

// Load implements Applier. It replaces the shard's values in memory with those on disk.
func (s *Shard) Load(meta engine.Meta) (err error) {
	s.loadMu.Lock()
	defer s.loadMu.Unlock()
	for i := range s.lastWrite {
		s.lastWrite[i] = meta.Applied
	}
	loads := map[uint32]*arena.Load{}
	defer func() {
		if err == nil {
			return
		}
		// After a failed load, the replica may still vote in Raft, but its memory does not match
		// its disk. Make all reads of it fail.
		s.Retire()
		for _, l := range loads {
			l.Abort()
		}
	}()
	// Start a reload of every namespace that is already in the arena. Otherwise a namespace that no
	// longer has any keys on disk would keep its old keys in memory.
	for id, sp := range s.Spaces() {
		loads[id] = sp.StartLoad()
	}
	load := func(namespace uint32) *arena.Load {
		if loads[namespace] == nil {
			loads[namespace] = s.openSpace(namespace).StartLoad()
		}
		return loads[namespace]
	}
	var usage usageTable
	var queued queueIndex
	// Leave values of layout.BulkSize bytes or more on disk, because only the leader keeps them in
	// memory, and a replica is never the leader while it loads.
	skip := func(namespace uint32, key []byte, v engine.Value, size int) bool {
		if size < layout.BulkSize {
			return false
		}
		usage.add(namespace, key, chargedSize(v, size), +1)
		load(namespace).Skip(key)
		return true
	}
	err = s.Store.ScanExcept(skip, func(namespace uint32, key []byte, v engine.Value) error {
		usage.add(namespace, key, chargedSize(v, len(v.Data)), +1)
		load(namespace).Put(arenaItem(key, v))
		return nil
	})
	if err != nil {
		return err
	}
	if err = s.writers.load(s.Store); err != nil {
		return err
	}
	if err = usage.addBlobs(s.Store); err != nil {
		return err
	}
	if err = usage.addChanges(s.Store, &queued); err != nil {
		return err
	}
	if err = usage.addPieces(s.Store); err != nil {
		return err
	}
	if err = usage.addEvictables(s.Store); err != nil {
		return err
	}
	s.usage.set(&usage)
	s.queueIndex.set(&queued)
	s.saves.reset()
	for id, l := range loads {
		l.Commit()
		delete(loads, id)
	}
	return nil
}

// Validate implements Applier.
func (s *Shard) Validate(it engine.Item) error {
	switch it.Aux {
	case 0:
		return s.checkKey(it.Key)
	case auxWriter, auxResult, auxRemovedWriters:
		return checkWriterRecord(it)
	case auxBlob, auxChunk, auxHold, auxReference, auxMultipart, auxPart:
		return checkBlobItem(it)
	case auxEvictable:
		_, _, err := decodeEvictable(it.Key, it.Value)
		return err
	case auxPiece:
		return checkPieceItem(it)
	case auxChange, auxClean:
		return checkQueueItem(it)
	case auxLease, auxLock, auxLockState, auxReservation:
		return checkLockItem(it)
	case auxExpiry, auxSuperseded, auxKeyChanges, auxOrigin, auxReplacements, auxLosses, auxOwned:
		// Every kind is listed, so that the compiler rejects two with the same value.
	}
	return nil
}

// checkKey returns engine.ErrCorrupt if key has an invalid length or belongs to another shard.
func (s *Shard) checkKey(key []byte) error {
	if len(key) == 0 || len(key) > layout.MaxKeySize {
		return fmt.Errorf("%w: shard %d has a key of %d bytes, want 1 to %d",
			engine.ErrCorrupt, s.Number, len(key), layout.MaxKeySize)
	}
	if of := layout.HashKey(s.cfg.HashSeed, key).Shard(s.cfg.NumShards); of != s.Number {
		return fmt.Errorf("%w: shard %d has key %q, which belongs to shard %d", engine.ErrCorrupt, s.Number, key, of)
	}
	return nil
}

// ApplyCommand implements Applier.
func (s *Shard) ApplyCommand(b *engine.Batch, index uint64, cmd *kvdv1.Command) (any, error) {
	now := cmd.GetLeaderUnixMs()
	switch op := cmd.GetOp().(type) {
	case *kvdv1.Command_Put:
		if err := s.checkKey(op.Put.GetKey()); err != nil {
			return nil, err
		}
		return s.deduplicate(b, index, now, op.Put, func() (WriteResult, error) {
			return s.applyPut(b, index, now, op.Put)
		})
	case *kvdv1.Command_Delete:
		if err := s.checkKey(op.Delete.GetKey()); err != nil {
			return nil, err
		}
		return s.deduplicate(b, index, now, op.Delete, func() (WriteResult, error) {
			return s.delete(b, index, now, op.Delete)
		})
	case *kvdv1.Command_Batch:
		return s.applyBatch(b, index, now, op.Batch)
	case *kvdv1.Command_DeletePage:
		return s.deletePage(b, index, now, op.DeletePage)
	case *kvdv1.Command_Catalog:
		return s.replaceCatalog(b, index, now, op.Catalog)
	case *kvdv1.Command_Blob:
		return s.applyBlob(b, index, now, op.Blob)
	case *kvdv1.Command_Piece:
		return s.applyPieces(b, op.Piece)
	case *kvdv1.Command_Sweep:
		return nil, s.sweep(b, index, now, op.Sweep)
	case *kvdv1.Command_WriteBack:
		return s.applyWriteBack(b, index, op.WriteBack)
	case *kvdv1.Command_Lock:
		s.watches.recordReleases(op.Lock.GetRequest())
		return applyLock(b, index, op.Lock)
	case *kvdv1.Command_ExpireLeases:
		s.watches.record(event{kind: watchLeases})
		return nil, expireLeases(b, index, op.ExpireLeases)
	case *kvdv1.Command_Expire:
		return nil, s.expire(b, index, op.Expire)
	default:
		return nil, fmt.Errorf("%w: unknown shard command %T; upgrade kvd on this node", engine.ErrFormat, op)
	}
}

// sequencedWrite is a write that may carry a writer ID and sequence number.
type sequencedWrite interface {
	lockedWrite
	TimelineWrite
	GetWriter() *kvdv1.WriterStamp
	GetOwner() string
}

// deduplicate calls write to apply op, and records the result for retries. If op is itself a retry,
// it returns the original result instead. It does not call write if op's sender is fenced (see
// rollback.go) or may have lost its file locks (see locks.go).
func (s *Shard) deduplicate(
	b *engine.Batch, index uint64, now int64, op sequencedWrite, write func() (WriteResult, error),
) (any, error) {
	w := op.GetWriter()
	if w.GetWriterId() == 0 {
		return s.unlessRefused(b, op, write)
	}
	if err := s.writers.register(b, index, now, w, op.GetOwner()); err != nil {
		return nil, err
	}
	if r, done := s.writers.lookup(w, op.GetOwner()); done {
		return r, nil
	}
	r, err := s.unlessRefused(b, op, write)
	if err != nil {
		return nil, err
	}
	return r, s.writers.record(b, w, now, r)
}

// conditionalWrite is an operation whose outcome depends on a key's value.
type conditionalWrite interface {
	GetNamespaceId() uint32
	GetKey() []byte
	GetPrecondition() *kvdv1.Precondition
}

// currentValue looks up op's key in order to check a precondition. stored reports whether the shard
// has a record of the key, and live whether clients see the key as existing. A value is not live if
// it has expired by now, a time from the Raft log entry on which all replicas agree. old has only
// the value's metadata, plus its manifest if the key is one that is uploaded to an origin.
//
// A key that is uploaded to an origin is live unless it is marked as deleted. If the shard has no
// record of such a key, the origin may still have an object, so old gets the version that the
// client found there.
func currentValue(b *engine.Batch, op conditionalWrite, now int64) (old engine.Value, stored, live bool, err error) {
	if layout.IsWriteBackKey(op.GetKey()) {
		old, _, stored, err = statWithManifest(b, op.GetNamespaceId(), op.GetKey())
		if !stored {
			old.Version = op.GetPrecondition().GetUnwrittenVersion()
		}
		return old, stored, old.Version != 0 && !IsTombstone(old), err
	}
	old, _, stored, err = b.Stat(op.GetNamespaceId(), op.GetKey())
	return old, stored, stored && (old.Expiry == 0 || old.Expiry > now), err
}

// conflicts reports whether the current value violates the precondition.
func conflicts(p *kvdv1.Precondition, old engine.Value, live bool) bool {
	switch {
	case p.GetIfAbsent():
		return live
	case p.GetIfVersion() != 0:
		return !live || old.Version != p.GetIfVersion()
	}
	return false
}

// put stores op's value unless its precondition fails or the key is immutable. In a namespace that
// writes to an origin, it also queues the value for upload.
func (s *Shard) put(b *engine.Batch, index uint64, now int64, op *kvdv1.PutOp) (WriteResult, error) {
	s.assumeFromArena(b, op.GetNamespaceId(), op.GetKey())
	old, stored, live, err := currentValue(b, op, now)
	if err != nil {
		return WriteResult{}, err
	}
	conflict := WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT}
	if live {
		conflict.Version = old.Version
	}
	if conflicts(op.GetPrecondition(), old, live) {
		return conflict, nil
	}
	if op.GetImmutable() && live {
		if old, _, err = b.Get(op.GetNamespaceId(), op.GetKey()); err != nil {
			return WriteResult{}, err
		}
		if !SameContents(old, op) || !sameAttributes(old.Attributes, op.GetAttributes()) {
			return conflict, nil
		}
		// Rewriting an immutable key with the same value is a successful no-op.
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: old.Version}, nil
	}
	if op.GetHierarchical() {
		name := string(layout.WriteBackName(op.GetKey()))
		if found, err := s.Queue(op.GetNamespaceId()).hasPathConflict(b, name); found || err != nil {
			return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_PATH_CONFLICT}, err
		}
	}
	if err := endReservation(b, op.GetNamespaceId(), op.GetKey(), op.GetReservedBy()); err != nil {
		return WriteResult{}, err
	}
	v := newValue(op, index, now)
	if layout.IsWriteBackKey(op.GetKey()) {
		if err := s.enqueuePut(b, now, op, v); err != nil {
			return WriteResult{}, err
		}
	}
	if stored {
		if err := s.releaseValue(b, op.GetNamespaceId(), op.GetKey()); err != nil {
			return WriteResult{}, err
		}
		if err := dropExpiry(b, op.GetNamespaceId(), op.GetKey(), old.Expiry); err != nil {
			return WriteResult{}, err
		}
	}
	if err := s.addEvictable(b, now, op.GetNamespaceId(), op.GetKey(), v); err != nil {
		return WriteResult{}, err
	}
	return s.store(b, index, op.GetNamespaceId(), op.GetKey(), v)
}

// assumeFromArena tells the batch what the arena knows about a key, which is much cheaper than the
// batch's own lookup on disk.
func (s *Shard) assumeFromArena(b *engine.Batch, namespace uint32, key []byte) {
	sp := s.Space(namespace)
	if sp == nil || !mayAssumeFromArena(key) {
		return
	}
	switch h, resident := sp.Header(key); {
	case resident && h.AttributesLen == 0:
		b.Assume(namespace, key, engine.Value{Version: h.Version, Expiry: h.Expiry, Flags: h.Flags}, h.ValueLen)
	case !resident && sp.Absent(key):
		b.AssumeAbsent(namespace, key)
	}
}

// mayAssumeFromArena reports whether a write may learn the key's previous state from memory instead
// of from disk. It may not if a test has enabled a deliberate bug that makes memory wrong and is meant
// to affect only readers.
//
// An object's header lacks the value's modification time and digest. If the write fails its
// precondition, the batch keeps that incomplete metadata for later log entries. Keys that are uploaded
// to an origin must therefore be read from disk: evicting such a key writes its metadata back, and
// would lose both fields.
func mayAssumeFromArena(key []byte) bool {
	return !layout.IsWriteBackKey(key) && !chaos.Broken(chaos.EngineAhead) && !chaos.Broken(chaos.EvictUnmarked)
}

// store makes v visible to clients that read this node's memory, and adds it to the batch for the
// disk. If the key has a previous value, the caller must have called releaseValue.
func (s *Shard) store(
	b *engine.Batch, index uint64, namespace uint32, key []byte, v engine.Value,
) (WriteResult, error) {
	r := WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: index}
	s.lastWrite[s.stripe(key)] = index
	s.watches.record(event{watchValue, namespace, key})
	r.Location, r.Resident = s.publishPut(s.openSpace(namespace), arenaItem(key, v), len(v.Data))
	s.usage.add(namespace, key, chargedSize(v, len(v.Data)), +1)
	if v.Expiry != 0 {
		if err := b.PutAux(auxExpiry, expiryKey(v.Expiry, namespace, key),
			binary.BigEndian.AppendUint64(nil, index)); err != nil {
			return WriteResult{}, err
		}
	}
	return r, b.Put(namespace, key, v)
}

// publishPut shows a new value of the given size to clients that read this node's memory. Memory
// must change before the disk does, or a read from memory could return an older value than an
// earlier read from disk.
func (s *Shard) publishPut(sp *arena.Shard, it arena.Item, size int) (loc arena.Location, resident bool) {
	switch {
	case chaos.Enabled && chaos.Broken(chaos.EngineAhead):
		chaos.Later(s.StateMachine, func() { sp.Put(it) })
	case s.KeepsInMemory(size):
		return sp.Put(it)
	default:
		sp.Skip(it.Key)
	}
	return arena.Location{}, false
}

// publishDelete shows clients that read this node's memory that a key is gone. It must be called
// before the key is deleted on disk, or a read from memory could return the value after a read from
// disk had found it deleted.
func (s *Shard) publishDelete(sp *arena.Shard, key []byte, state layout.State) {
	if chaos.Enabled && chaos.Broken(chaos.EngineAhead) {
		chaos.Later(s.StateMachine, func() { sp.Delete(key, state) })
		return
	}
	sp.Delete(key, state)
}

func (s *Shard) delete(b *engine.Batch, index uint64, now int64, op *kvdv1.DeleteOp) (WriteResult, error) {
	s.assumeFromArena(b, op.GetNamespaceId(), op.GetKey())
	return s.deleteKnown(b, index, now, op)
}

// deleteKnown is like delete for a caller that has already called assumeFromArena.
func (s *Shard) deleteKnown(b *engine.Batch, index uint64, now int64, op *kvdv1.DeleteOp) (WriteResult, error) {
	old, _, live, err := currentValue(b, op, now)
	if err != nil {
		return WriteResult{}, err
	}
	switch {
	case conflicts(op.GetPrecondition(), old, live):
		r := WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT}
		if live {
			r.Version = old.Version
		}
		return r, nil
	case !live:
		// If an expired value is still stored, a later ExpireOp removes it.
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND}, nil
	case op.GetImmutable():
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT, Version: old.Version}, nil
	}
	r := WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: index}
	if layout.IsWriteBackKey(op.GetKey()) {
		return r, s.deleteWriteBack(b, index, now, op)
	}
	return r, s.remove(b, index, op.GetNamespaceId(), op.GetKey(), old.Expiry, layout.StateDeleted)
}

// remove deletes a key from memory and disk, along with its auxiliary records. expiry is the expiry
// time of the key's value. state tells clients that read this node's memory directly whether the
// value was deleted or has expired.
func (s *Shard) remove(
	b *engine.Batch, index uint64, namespace uint32, key []byte, expiry int64, state layout.State,
) error {
	if layout.IsWriteBackKey(key) {
		if err := s.dropWritten(b, namespace, key); err != nil {
			return err
		}
	}
	if err := s.releaseValue(b, namespace, key); err != nil {
		return err
	}
	s.lastWrite[s.stripe(key)] = index
	s.watches.record(event{watchValue, namespace, key})
	s.publishDelete(s.openSpace(namespace), key, state)
	if err := dropExpiry(b, namespace, key, expiry); err != nil {
		return err
	}
	return b.Delete(namespace, key)
}

func (s *Shard) expire(b *engine.Batch, index uint64, op *kvdv1.ExpireOp) error {
	for _, k := range op.GetKeys() {
		old, _, stored, err := b.Stat(k.GetNamespaceId(), k.GetKey())
		if err != nil {
			return err
		}
		// The key needs no validation by checkKey: it has an effect only if it matches a stored
		// key, and stored keys were validated when they were written.
		if !stored || !expiryApplies(k, old.Version) || (old.Expiry == 0 && !op.GetEvict()) {
			continue
		}
		if id, i, ok := layout.ParseChunkKey(k.GetKey()); ok {
			if err := b.DeleteAux(auxChunk, chunkRef(id, k.GetNamespaceId(), i)); err != nil {
				return err
			}
		}
		if err := s.remove(b, index, k.GetNamespaceId(), k.GetKey(), old.Expiry, layout.StateExpired); err != nil {
			return err
		}
	}
	return s.writers.expire(b, op.GetWriters(), op.GetWritersIdleSinceUnixMs())
}

// expiryApplies reports whether an expiry is meant for the key's stored version. The key may have
// been written again since the leader proposed the expiry.
func expiryApplies(k *kvdv1.ExpireOp_Key, stored uint64) bool {
	return k.GetVersion() == stored || chaos.Broken(chaos.ExpiryUnfenced)
}

// expiryKey encodes a key of the expiry index, which is ordered by expiry time.
func expiryKey(expiry int64, namespace uint32, key []byte) []byte {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, 12+len(key)), uint64(expiry))
	b = binary.BigEndian.AppendUint32(b, namespace)
	return append(b, key...)
}

var errExpiryKey = errors.New("malformed key in the index of expiration times")

func parseExpiryKey(b []byte) (expiry int64, namespace uint32, key []byte, err error) {
	if len(b) < 13 {
		return 0, 0, nil, errExpiryKey
	}
	return int64(binary.BigEndian.Uint64(b)), binary.BigEndian.Uint32(b[8:]), b[12:], nil
}

func dropExpiry(b *engine.Batch, namespace uint32, key []byte, expiry int64) error {
	if expiry == 0 {
		return nil
	}
	return b.DeleteAux(auxExpiry, expiryKey(expiry, namespace, key))
}

// Expired returns an operation that removes expired keys and the deduplication state of idle
// writers. It selects the keys that have expired by the time "now" and the writers unused since
// idleSince. Both times are Unix milliseconds. The limit parameter caps the number of keys and,
// separately, of writers.
func (s *Shard) Expired(now, idleSince int64, limit int) (*kvdv1.ExpireOp, error) {
	op := &kvdv1.ExpireOp{Writers: s.writers.idle(idleSince, limit), WritersIdleSinceUnixMs: idleSince}
	err := s.Store.ScanAux(auxExpiry, nil, nil, func(key, value []byte) (bool, error) {
		expiry, namespace, k, err := parseExpiryKey(key)
		if err != nil || expiry > now {
			return false, err
		}
		if len(value) == 8 {
			op.Keys = append(op.Keys, &kvdv1.ExpireOp_Key{
				NamespaceId: namespace, Key: append([]byte(nil), k...), Version: binary.BigEndian.Uint64(value),
			})
		}
		return len(op.Keys) < limit, nil
	})
	return op, err
}

// NumWriters returns the number of client writers for which the shard keeps deduplication state.
func (s *Shard) NumWriters() int {
	s.writers.mu.Lock()
	defer s.writers.mu.Unlock()
	return len(s.writers.mu.byID)
}
