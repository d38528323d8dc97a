package fsm

import (
	"encoding/binary"
	"fmt"
	"math"
	"sync"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/storage/engine"
)

// Write deduplication
//
// A client that gets no answer to a write cannot know whether it was applied, and must retry.
// Applying the write twice could undo another client's later write, or make a conditional put
// report a conflict with itself. Each shard therefore remembers the results of recent writes, like
// the client sessions in section 6.3 of Ongaro's Raft dissertation.
//
// # Steps
//
//  1. A client opens a writer (kv.Service.OpenWriter). The leader answers with a unique ID and with
//     its applied index, the writer's OpenedAt. Nothing enters the log.
//  2. Each write carries those two, a sequence number, and the number below which the
//     client has received all results. A retry carries the same sequence number. The writer's first
//     write adds it to the table (writers.register).
//  3. Shard.deduplicate looks the sequence number up (writers.lookup). If it has a result, that is
//     returned and nothing is applied.
//  4. Otherwise the write is applied. writers.record stores its result in the same batch, and
//     deletes the results that the client has acknowledged.
//  5. The leader proposes to remove the writers that have long been idle (writers.expire).
//
// # Example
//
// Client A puts x=1 with sequence number 7. The entry commits, but the leader crashes before it
// answers. Client B then puts x=2. A sends its put again to the new leader, which has applied the
// same log and so finds the result of number 7. A gets that result, and x stays 2.
//
// # Invariants
//
//   - The table changes only when entries are applied, and is part of snapshots. Every leader
//     therefore gives a retry the same answer.
//   - A write whose result may have been discarded is never applied. It gets the outcome
//     WRITER_EXPIRED. The table can thus be bounded, by dropping the least recently used writer or
//     a writer's oldest results, without risking a duplicate.
//   - Only the client that registered a writer can use it, because IDs are easy to guess.
//
// A shard must tell a new writer from one that it has removed, or it would apply a removed writer's
// retry again. It therefore stores the highest OpenedAt of all removed writers, and registers only writers
// that were opened later. A log entry for step 1 would serve too, but would double the cost of a
// client that writes once, such as a rank at a barrier.

// writerLimits bounds the deduplication state. The limits affect the outcome of applying log
// entries, so they must be the same on all replicas.
type writerLimits struct {
	writers int // maximum number of writer IDs per shard
	results int // unacknowledged results per writer
	// detailBytes limits the memory that the results of batches and pages take for all writers of a
	// shard together.
	detailBytes int
}

var defaultWriterLimits = writerLimits{writers: 16384, results: 1024, detailBytes: 32 << 20}

// maxDetailBytes limits the memory that the batches and pages among a writer's results take. It is
// enough for 256 batches of the largest size.
const maxDetailBytes = 3 << 20

// resultHeaderSize is the size of a stored result's outcome, version and sum. For a batch or a page,
// a kvdv1.WriteResponse with the details follows.
const resultHeaderSize = 20

func encodeResult(r WriteResult) ([]byte, error) {
	v := binary.BigEndian.AppendUint32(make([]byte, 0, resultHeaderSize), uint32(r.Outcome))
	v = binary.BigEndian.AppendUint64(v, r.Version)
	v = binary.BigEndian.AppendUint64(v, uint64(r.Sum))
	if !r.hasDetails() {
		return v, nil
	}
	return proto.MarshalOptions{Deterministic: true}.MarshalAppend(v, &kvdv1.WriteResponse{Batch: r.Batch, Page: r.Page})
}

// decodeResult is the inverse of encodeResult. v must have at least resultHeaderSize bytes.
func decodeResult(v []byte) (WriteResult, error) {
	var details kvdv1.WriteResponse
	if err := decodeRecord(v[resultHeaderSize:], &details); err != nil {
		return WriteResult{}, err
	}
	return WriteResult{
		Outcome: kvdv1.WriteOutcome(binary.BigEndian.Uint32(v)),
		Version: binary.BigEndian.Uint64(v[4:]),
		Sum:     int64(binary.BigEndian.Uint64(v[12:])),
		Batch:   details.GetBatch(),
		Page:    details.GetPage(),
	}, nil
}

func (r WriteResult) hasDetails() bool { return r.Batch != nil || r.Page != nil }

// detailBytes returns about the memory that the details of a batch or a page take.
func (r WriteResult) detailBytes() int {
	const perWrite = 12 // an outcome and a version
	return perWrite*len(r.Batch.GetOutcomes()) + len(r.Page.GetResumeAfter())
}

// writers retains the results of clients' writes, so that a retried write is not applied twice. It
// is an in-memory cache of records in the storage engine, and is modified only by applying Raft log
// entries.
type writers struct {
	limits writerLimits
	mu     struct {
		sync.Mutex  // needed because writers.idle runs concurrently with applying log entries
		byID        map[uint64]*writer
		detailBytes int // of all writers
	}
}

type writer struct {
	lastUse     int64 // leader's timestamp of this writer's latest log entry, in Unix milliseconds
	ackedBelow  uint64
	openedAt    uint64
	results     map[uint64]WriteResult
	detailBytes int // of all results
	// owner identifies the client that registered this writer ID, if it has a token. Only that
	// client may use the ID. Writer IDs are guessable, so one client could otherwise make another
	// client's next write look like a duplicate.
	owner string
}

// maxOwner is the maximum length of writer.owner.
const maxOwner = 16

func newWriters(l writerLimits) *writers {
	w := &writers{limits: l}
	w.mu.byID = map[uint64]*writer{}
	return w
}

func writerKey(id uint64) []byte { return binary.BigEndian.AppendUint64(nil, id) }

func resultKey(id, sequence uint64) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(make([]byte, 0, 16), id), sequence)
}

func (w *writers) load(g *engine.Group) error {
	byID := map[uint64]*writer{}
	detailBytes := 0
	err := g.ScanAux(auxWriter, nil, nil, func(key, value []byte) (bool, error) {
		if err := checkWriterRecord(engine.Item{Aux: auxWriter, Key: key, Value: value}); err != nil {
			return false, err
		}
		byID[binary.BigEndian.Uint64(key)] = &writer{
			lastUse:    int64(binary.BigEndian.Uint64(value)),
			ackedBelow: binary.BigEndian.Uint64(value[8:]),
			openedAt:   binary.BigEndian.Uint64(value[16:]),
			results:    map[uint64]WriteResult{},
			owner:      string(value[24:]),
		}
		return true, nil
	})
	if err != nil {
		return err
	}
	err = g.ScanAux(auxResult, nil, nil, func(key, value []byte) (bool, error) {
		if err := checkWriterRecord(engine.Item{Aux: auxResult, Key: key, Value: value}); err != nil {
			return false, err
		}
		r, err := decodeResult(value)
		if wr := byID[binary.BigEndian.Uint64(key)]; wr != nil {
			wr.results[binary.BigEndian.Uint64(key[8:])] = r
			wr.detailBytes += r.detailBytes()
			detailBytes += r.detailBytes()
		}
		return true, err
	})
	if err != nil {
		return err
	}
	w.mu.Lock()
	w.mu.byID = byID
	w.mu.detailBytes = detailBytes
	w.mu.Unlock()
	return nil
}

// checkWriterRecord validates a write deduplication record.
func checkWriterRecord(it engine.Item) error {
	var key, value, more int
	switch it.Aux {
	case auxWriter:
		key, value = 8, 24
		more = maxOwner
	case auxResult:
		key, value = 16, resultHeaderSize
		more = math.MaxUint16
	case auxRemovedWriters:
		key, value = len(removedWritersKey), 8
	}
	if len(it.Key) != key || len(it.Value) < value || len(it.Value) > value+more {
		return fmt.Errorf("%w: write deduplication record of kind %q has key size %d and value size %d, "+
			"want key size %d and value size %d to %d",
			engine.ErrCorrupt, it.Aux, len(it.Key), len(it.Value), key, value, value+more)
	}
	if it.Aux == auxResult {
		_, err := decodeResult(it.Value)
		return err
	}
	return nil
}

// lookup checks whether a write is a duplicate. If the write must not be applied, it returns the
// result to report and true. A retry gets its original result. The outcome is WRITER_EXPIRED if a
// duplicate cannot be ruled out: the writer ID is unknown or belongs to another client, or the
// original result has been discarded.
func (w *writers) lookup(s *kvdv1.WriterStamp, owner string) (WriteResult, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	wr := w.mu.byID[s.GetWriterId()]
	if wr == nil || wr.owner != owner || wr.openedAt != s.GetOpenedAt() || s.GetSequence() < wr.ackedBelow {
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED}, true
	}
	r, ok := wr.results[s.GetSequence()]
	if r.Sum != 0 && chaos.Broken(chaos.IncrementTwice) {
		return r, false
	}
	if r.hasDetails() && chaos.Broken(chaos.BatchTwice) {
		return r, false
	}
	return r, ok && !chaos.Broken(chaos.RetryTwice)
}

// register adds the writer of the log entry at index to the table, if it is certain to be new.
func (w *writers) register(b *engine.Batch, index uint64, now int64, s *kvdv1.WriterStamp, owner string) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mu.byID[s.GetWriterId()] != nil {
		return nil
	}
	removed, err := newestRemovedWriter(b)
	if err != nil {
		return err
	}
	// A forged OpenedAt in the future would shut out all new writers once its own was removed.
	if s.GetOpenedAt() <= removed || s.GetOpenedAt() >= index {
		return nil
	}
	if len(w.mu.byID) >= w.limits.writers {
		if err := w.removeLocked(b, w.oldestLocked(0)); err != nil {
			return err
		}
	}
	wr := &writer{openedAt: s.GetOpenedAt(), lastUse: now, results: map[uint64]WriteResult{}, owner: owner}
	w.mu.byID[s.GetWriterId()] = wr
	return w.save(b, s.GetWriterId(), wr)
}

// removedWritersKey is the key of the only auxRemovedWriters record.
var removedWritersKey = []byte{0}

// newestRemovedWriter returns the highest OpenedAt of the writers that have been removed, or zero.
func newestRemovedWriter(b *engine.Batch) (uint64, error) {
	value, ok, err := b.GetAux(auxRemovedWriters, removedWritersKey)
	if err != nil || !ok {
		return 0, err
	}
	return binary.BigEndian.Uint64(value), nil
}

// oldestLocked returns the least recently used writer among those with at least the given detailBytes.
func (w *writers) oldestLocked(minDetailBytes int) uint64 {
	var oldest uint64
	for id, wr := range w.mu.byID {
		if wr.detailBytes < minDetailBytes {
			continue
		}
		o := w.mu.byID[oldest]
		if o == nil || wr.lastUse < o.lastUse || (wr.lastUse == o.lastUse && id < oldest) {
			oldest = id
		}
	}
	return oldest
}

func (w *writers) save(b *engine.Batch, id uint64, wr *writer) error {
	v := binary.BigEndian.AppendUint64(make([]byte, 0, 24+maxOwner), uint64(wr.lastUse))
	v = binary.BigEndian.AppendUint64(v, wr.ackedBelow)
	v = binary.BigEndian.AppendUint64(v, wr.openedAt)
	return b.PutAux(auxWriter, writerKey(id), append(v, wr.owner...))
}

// record stores the result of a write, so that a retry can return it. It discards the earlier
// results that the client has acknowledged.
func (w *writers) record(b *engine.Batch, s *kvdv1.WriterStamp, now int64, r WriteResult) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	id := s.GetWriterId()
	wr := w.mu.byID[s.GetWriterId()]
	r.Resident = false // omit the value's location in memory, which may be stale by the time of a retry
	wr.results[s.GetSequence()] = r
	w.addDetailsLocked(wr, r.detailBytes())
	v, err := encodeResult(r)
	if err != nil {
		return err
	}
	if err := b.CreateAux(auxResult, resultKey(id, s.GetSequence()), v); err != nil {
		return err
	}
	below := max(wr.ackedBelow, min(s.GetAckedBelow(), s.GetSequence()))
	for len(wr.results) > w.limits.results || wr.detailBytes > maxDetailBytes {
		// The results of a client's writes are kept for retries until the client confirms that it
		// has received them. This client has too many unconfirmed results, so discard the oldest as
		// if it had been confirmed, to bound the memory used.
		oldest := s.GetSequence()
		for seq := range wr.results {
			oldest = min(oldest, seq)
		}
		below = max(below, oldest+1)
		if err := w.dropBelowLocked(b, id, wr, below); err != nil {
			return err
		}
	}
	if below > wr.ackedBelow {
		if err := w.dropBelowLocked(b, id, wr, below); err != nil {
			return err
		}
	}
	wr.ackedBelow = below
	wr.lastUse = max(wr.lastUse, now)
	if err := w.save(b, id, wr); err != nil {
		return err
	}
	for w.mu.detailBytes > w.limits.detailBytes {
		if err := w.removeLocked(b, w.oldestLocked(1)); err != nil {
			return err
		}
	}
	return nil
}

func (w *writers) addDetailsLocked(wr *writer, bytes int) {
	wr.detailBytes += bytes
	w.mu.detailBytes += bytes
}

func (w *writers) dropBelowLocked(b *engine.Batch, id uint64, wr *writer, below uint64) error {
	for seq, r := range wr.results {
		if seq < below {
			w.addDetailsLocked(wr, -r.detailBytes())
			delete(wr.results, seq)
			if err := b.DeleteAux(auxResult, resultKey(id, seq)); err != nil {
				return err
			}
		}
	}
	return nil
}

// expire deletes the deduplication state of the given writers, unless they were used after
// idleSince.
func (w *writers) expire(b *engine.Batch, ids []uint64, idleSince int64) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, id := range ids {
		if wr := w.mu.byID[id]; wr != nil && wr.lastUse <= idleSince {
			if err := w.removeLocked(b, id); err != nil {
				return err
			}
		}
	}
	return nil
}

func (w *writers) removeLocked(b *engine.Batch, id uint64) error {
	for seq := range w.mu.byID[id].results {
		if err := b.DeleteAux(auxResult, resultKey(id, seq)); err != nil {
			return err
		}
	}
	removed, err := newestRemovedWriter(b)
	if err != nil {
		return err
	}
	removed = max(removed, w.mu.byID[id].openedAt)
	if err := b.PutAux(auxRemovedWriters, removedWritersKey, binary.BigEndian.AppendUint64(nil, removed)); err != nil {
		return err
	}
	w.mu.detailBytes -= w.mu.byID[id].detailBytes
	delete(w.mu.byID, id)
	return b.DeleteAux(auxWriter, writerKey(id))
}

// idle returns the IDs of writers that have not been used after the given time. The limit parameter
// caps their number.
func (w *writers) idle(since int64, limit int) []uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	var ids []uint64
	for id, wr := range w.mu.byID {
		if wr.lastUse <= since && len(ids) < limit {
			ids = append(ids, id)
		}
	}
	return ids
}
