package diskcache

import (
	"context"
	"errors"
	"math/bits"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/fsutil"
)

const (
	// writeOverhead approximates the memory that a write takes in addition to its record.
	writeOverhead = 384
	// minBuffers is how many buffers fit in a queue, so that several namespaces can use it at once.
	minBuffers = 16
	// Chunks that nobody waits for stay queued for lingerTime, or until they add up to lingerBytes.
	// Extending a file costs about as much CPU time for one sample as for ten.
	lingerTime  = 20 * time.Millisecond
	lingerBytes = maxBatchSize / 8 * 7
)

// A write is a chunk in a queue.
type write struct {
	key     hashedKey
	buffer  *writeBuffer
	record  []byte         // in buffer
	encoded sync.WaitGroup // record is immutable once this is done
	evicts  Eviction       // protected by drive.mu
	done    chan struct{}  // closed after err is set
	err     error
}

// A writeBuffer holds queued records of one namespace as they will be on the drive, so a chunk is
// copied only once, while it is still in the CPU's cache.
type writeBuffer struct {
	bytes []byte         // aligned; its length is a power of two
	huge  *fsutil.Buffer // if set, keeps bytes mapped
	refs  atomic.Int32   // one for the queue, and one for each read in progress

	// These are protected by drive.mu. Only unfinished changes after the writer has taken the buffer.
	size       int // of the records
	writes     []*write
	unfinished int
}

// writeBuffers[i] holds buffers of 2^i bytes. Without them the heap would grow at the rate of the
// origin, and faulting in that memory costs more than copying to it.
var writeBuffers [32]sync.Pool

func newWriteBuffer(class int) *writeBuffer {
	b, _ := writeBuffers[class].Get().(*writeBuffer)
	switch {
	case b != nil:
	case 1<<class == fsutil.BufferSize:
		b = &writeBuffer{huge: fsutil.NewBuffer()}
		b.bytes = b.huge.Bytes
	default:
		b = &writeBuffer{bytes: alignedBuffer(1 << class)}
	}
	b.refs.Store(1)
	return b
}

func (b *writeBuffer) namespace() uint32 { return b.writes[0].key.Namespace }

func (b *writeBuffer) release() {
	if b.refs.Add(-1) > 0 {
		return
	}
	b.size = 0
	b.writes = nil
	writeBuffers[bits.TrailingZeros(uint(len(b.bytes)))].Put(b)
}

// queue holds the chunks that a drive has accepted but not written. It is protected by drive.mu.
type queue struct {
	limit   int
	bytes   int                     // of the buffers that have unfinished writes, plus overhead
	writes  map[identity]*write     // all unfinished writes
	records map[uint32]int64        // by namespace, the size of the records of those writes
	waiting []*writeBuffer          // those that the writer has not taken yet
	open    map[uint32]*writeBuffer // by namespace, the waiting buffer that takes further records
	fresh   int                     // the bytes queued since the writer last took buffers
	shrunk  chan struct{}           // closed when a write finishes; nil if nobody waits for that
}

func newQueue(limit int) queue {
	return queue{
		limit:   limit,
		writes:  map[identity]*write{},
		records: map[uint32]int64{},
		open:    map[uint32]*writeBuffer{},
	}
}

// add reserves the record of a chunk. It returns nil if the queue is full.
func (q *queue) add(k *hashedKey, recordSize int) *write {
	b := q.open[k.Namespace]
	fits := b != nil && b.size+recordSize <= len(b.bytes)
	usual := min(q.limit/minBuffers, maxBatchSize)
	class := bits.Len(uint(max(usual/2+1, recordSize, Alignment) - 1))
	cost := writeOverhead
	if !fits {
		cost += 1 << class
	}
	if q.bytes > 0 && q.bytes+cost > q.limit {
		return nil
	}
	if !fits {
		b = newWriteBuffer(class)
		q.open[k.Namespace] = b
		q.waiting = append(q.waiting, b)
	}
	w := &write{key: *k, buffer: b, record: b.bytes[b.size:][:recordSize], done: make(chan struct{})}
	w.encoded.Add(1)
	b.size += recordSize
	b.writes = append(b.writes, w)
	b.unfinished++
	q.writes[k.identity] = w
	q.records[k.Namespace] += int64(recordSize)
	q.bytes += cost
	q.fresh += recordSize
	return w
}

// take returns the waiting buffers, which get no further records.
func (q *queue) take() []*writeBuffer {
	taken := q.waiting
	q.waiting = nil
	q.fresh = 0
	clear(q.open)
	return taken
}

func (q *queue) unfinished(w *write) bool { return q.writes[w.key.identity] == w }

// finish completes a write, unless that has happened already.
func (q *queue) finish(w *write, err error) {
	if !q.unfinished(w) {
		return
	}
	delete(q.writes, w.key.identity)
	q.records[w.key.Namespace] -= int64(len(w.record))
	if q.records[w.key.Namespace] == 0 {
		delete(q.records, w.key.Namespace)
	}
	q.bytes -= writeOverhead
	w.buffer.unfinished--
	if w.buffer.unfinished == 0 {
		q.bytes -= len(w.buffer.bytes)
		if q.open[w.key.Namespace] == w.buffer {
			delete(q.open, w.key.Namespace)
		}
	}
	w.err = err
	close(w.done)
	if q.shrunk != nil {
		close(q.shrunk)
		q.shrunk = nil
	}
}

// enqueue queues a chunk and returns its write, which is not added if the chunk was queued already. If
// the queue is full, it returns a channel that is closed when there may be room. It returns neither
// if the drive is out of use.
func (d *drive) enqueue(k *hashedKey, data []byte, evicts Eviction) (w *write, added bool, shrunk <-chan struct{}) {
	w, added, shrunk = d.reserve(k, prefixSize(len(data))+len(data), evicts)
	if added {
		defer w.encoded.Done()
		encodeRecord(w.record, k.identity, data)
	}
	return w, added, shrunk
}

// reserve is the part of enqueue that needs the lock.
func (d *drive) reserve(k *hashedKey, recordSize int, evicts Eviction) (w *write, added bool, shrunk <-chan struct{}) {
	d.mu.Lock()
	defer d.mu.Unlock()
	q := &d.queue
	if d.fault.Load() != nil {
		return nil, false, nil
	}
	idle := q.fresh == 0
	w = q.writes[k.identity]
	if w == nil {
		w = q.add(k, recordSize)
		added = w != nil
	}
	if w == nil {
		if q.shrunk == nil {
			q.shrunk = make(chan struct{})
		}
		return nil, false, q.shrunk
	}
	w.evicts = max(w.evicts, evicts)
	awaited := w.evicts != evictFair
	if awaited || q.fresh >= lingerBytes || q.bytes >= q.limit/2 {
		select {
		case d.wake <- struct{}{}:
		default:
		}
	} else if idle {
		d.linger.Reset(lingerTime)
	}
	return w, added, nil
}

func (d *drive) put(k *hashedKey, data []byte) bool {
	now := d.cache.now()
	d.mu.Lock()
	ns := d.namespaceLocked(k.Namespace)
	ns.observe(k.fingerprint, now)
	declined := ns.declined.since(now) == 1
	d.mu.Unlock()

	// Most chunks of a dataset that does not fit are turned away, so do that before copying them.
	if declined {
		d.cache.declinedWrites.Add(1)
		return false
	}
	w, _, _ := d.enqueue(k, data, evictFair)
	if w == nil {
		d.cache.droppedWrites.Add(1)
	}
	return w != nil
}

// awaitQueued is like enqueue, but waits for room in the queue.
func (d *drive) awaitQueued(
	ctx context.Context, k *hashedKey, data []byte, evicts Eviction,
) (_ *write, added bool, _ error) {
	for {
		w, added, shrunk := d.enqueue(k, data, evicts)
		if w != nil {
			return w, added, nil
		}
		if shrunk == nil {
			return nil, false, ErrNoDrive
		}
		select {
		case <-shrunk:
		case <-ctx.Done():
			return nil, false, ctx.Err()
		}
	}
}

func (d *drive) store(ctx context.Context, k *hashedKey, data []byte, evicts Eviction) error {
	for {
		w, added, err := d.awaitQueued(ctx, k, data, evicts)
		if err != nil {
			return err
		}
		select {
		case <-w.done:
		case <-ctx.Done():
			return ctx.Err()
		}
		// The writer may have declined another caller's write before it could evict more.
		if added || !errors.Is(w.err, ErrFull) {
			return w.err
		}
	}
}
