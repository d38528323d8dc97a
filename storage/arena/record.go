package arena

import (
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// ErrNoSlot means that all control records are used. Restart the node or raise Config.Slots.
var ErrNoSlot = errors.New("arena: control table is full")

// controlTable is the memory of all control records.
type controlTable struct {
	mem   *rdma.Memory
	bytes []byte
	slots uint32
	boot  uint64
	taken atomic.Uint32 // slots allocated; they are never reused

	onStore func(inRecord bool) // Config.OnStore
}

func newControlTable(cfg Config) (*controlTable, error) {
	size := uint64(cfg.Slots) * layout.RecordSize
	mem, err := rdma.AllocMemory(cfg.Name+"control", size, rdma.MemoryOptions{Shareable: true})
	if err != nil {
		return nil, fmt.Errorf("arena: allocate control table of %d records: %w", cfg.Slots, err)
	}
	return &controlTable{
		mem:     mem,
		bytes:   mem.Bytes(),
		slots:   uint32(cfg.Slots),
		boot:    cfg.BootID,
		onStore: cfg.OnStore,
	}, nil
}

// NewRecord allocates and publishes a control record for a replica, or returns ErrNoSlot. The words
// that identify the replica are stored last.
//
// Slots are allocated sequentially. Callers should open replicas in shard order, so that one READ
// can fetch the records of adjacent shards. Slots are not reused until a restart, so a cached slot
// always refers to the same replica.
//
// Clients remember the highest layout_gen of each shard, so the new record's layout_gen continues
// from the shard's earlier records. The replicas of those records must already be dropped.
func (a *Arena) NewRecord(shard, replica, term uint64) (*Record, error) {
	slot := a.control.taken.Add(1) - 1
	if slot >= a.control.slots {
		a.control.taken.Store(a.control.slots)
		return nil, fmt.Errorf("%w: cannot open shard %d replica %d because all %d control "+
			"records are used; restart the node to free those of removed replicas",
			ErrNoSlot, shard, replica, a.control.slots)
	}
	r := &Record{
		slot: slot, onStore: a.control.onStore, words: a.control.bytes[slot*layout.RecordSize:][:layout.RecordSize],
	}
	r.store(layout.WordTerm, term)
	r.store(layout.WordServedTerm, 0)
	r.store(layout.WordConfigID, 0)
	r.store(layout.WordApplied, 0)
	r.store(layout.WordLayoutGen, a.control.lastGen(shard, slot)+1)
	r.store(layout.WordShard, shard)
	r.store(layout.WordReplica, replica)
	r.store(layout.WordBootID, a.control.boot)
	return r, nil
}

// RecordsLeft returns the number of control records that NewRecord can still allocate.
func (a *Arena) RecordsLeft() int {
	return int(a.control.slots - min(a.control.taken.Load(), a.control.slots))
}

// lastGen returns the shard's highest layout_gen in the control records that precede the given
// slot, or 0.
func (c *controlTable) lastGen(shard uint64, slot uint32) (gen uint64) {
	for before := range slot {
		words := c.bytes[before*layout.RecordSize:][:layout.RecordSize]
		if layout.LoadWord(words, layout.WordBootID*8) != 0 && layout.LoadWord(words, layout.WordShard*8) == shard {
			gen = max(gen, layout.LoadWord(words, layout.WordLayoutGen*8))
		}
	}
	return gen
}

// Record is a shard replica's control record. Its setters are atomic and safe for concurrent use.
// The term, applied index and layout_gen never decrease.
type Record struct {
	slot    uint32
	words   []byte // this record's bytes of the control table
	retired atomic.Bool
	onStore func(inRecord bool) // Config.OnStore
}

func (r *Record) store(word int, v uint64) {
	layout.StoreWord(r.words, uint64(word)*8, v)
	if r.onStore != nil {
		r.onStore(true)
	}
}

func (r *Record) raise(word int, v uint64) {
	layout.RaiseWord(r.words, uint64(word)*8, v)
	if r.onStore != nil {
		r.onStore(true)
	}
}

func (r *Record) load(word int) uint64 { return layout.LoadWord(r.words, uint64(word)*8) }

// Slot returns the record's index in the control table.
func (r *Record) Slot() uint32 { return r.slot }

// SetTerm publishes the replica's term. A lower term is ignored.
func (r *Record) SetTerm(term uint64) { r.raise(layout.WordTerm, term) }

// SetServedTerm publishes the term in which the replica serves as leader, or 0. It has no effect
// after Retire.
func (r *Record) SetServedTerm(term uint64) {
	if r.retired.Load() {
		return
	}
	r.store(layout.WordServedTerm, term)
	if r.retired.Load() { // Retire ran concurrently
		r.store(layout.WordServedTerm, 0)
	}
}

// SetConfigID stores the index of the last configuration applied.
func (r *Record) SetConfigID(index uint64) { r.store(layout.WordConfigID, index) }

// SetApplied publishes the last log index applied to the arena. A lower index is ignored.
func (r *Record) SetApplied(index uint64) { r.raise(layout.WordApplied, index) }

// Retire takes the replica out of service by permanently setting its published term to RetiredTerm
// and its served_term to 0.
func (r *Record) Retire() {
	r.retired.Store(true)
	r.store(layout.WordTerm, layout.RetiredTerm)
	r.store(layout.WordServedTerm, 0)
}

// Load reads the control record, word by word.
func (r *Record) Load() layout.Record {
	var line [layout.RecordSize]byte
	layout.CopyWords(line[:], r.words)
	rec, _ := layout.DecodeRecord(line[:])
	return rec
}

func (r *Record) layoutGen() uint64 { return r.load(layout.WordLayoutGen) }

// bumpLayoutGen invalidates all addresses that clients have cached for the shard. It must be called
// before the change that makes them stale.
func (r *Record) bumpLayoutGen() uint64 { return layout.AddWord(r.words, layout.WordLayoutGen*8, 1) }
