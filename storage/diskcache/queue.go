package diskcache

import (
	"context"
	"errors"
	"math/bits"
	"sync"
	"time"
)

// A write is a chunk in a queue.
type write struct {
	key    hashedKey
	data   []byte        // immutable until the write is recycled
	pooled *[]byte       // holds data
	found  bool          // whether a reader may be using data; protected by drive.mu
	force  bool          // whether to evict chunks that are in use; protected by drive.mu
	done   chan struct{} // closed after err is set
	err    error
}

const (
	// writeOverhead approximates the memory that a write takes in addition to its data.
	writeOverhead = 384
	// Chunks that nobody waits for stay queued for lingerTime, or until they add up to lingerBytes.
	// Extending a file costs about as much CPU time for one sample as for ten.
	lingerTime  = 20 * time.Millisecond
	lingerBytes = maxBatchSize / 2
)

// writeBuffers[i] holds buffers of 2^i bytes. Without them the heap would grow at the rate of the
// origin, and faulting in that memory costs more than copying to it.
var writeBuffers [32]sync.Pool

func writeClass(size int) int { return bits.Len(uint(max(size, 1) - 1)) }

// writeMemory returns the memory that a queued chunk of the given size takes.
func writeMemory(size int) int { return 1<<writeClass(size) + writeOverhead }

// queue holds the chunks that a drive has accepted but not written. It is protected by drive.mu.
type queue struct {
	limit   int
	bytes   int
	writes  map[identity]*write // all unfinished writes
	waiting []*write            // those that the writer has not taken yet, and finished ones
	fresh   int                 // the bytes of data queued since the writer last took writes
	shrunk  chan struct{}       // closed when a write finishes; nil if nobody waits for that
}

func newQueue(limit int) queue { return queue{limit: limit, writes: map[identity]*write{}} }

func (q *queue) hasRoom(size int) bool { return q.bytes == 0 || q.bytes+writeMemory(size) <= q.limit }

func (q *queue) unfinished(w *write) bool { return q.writes[w.key.identity] == w }

// finish completes a write, unless that has happened already.
func (q *queue) finish(w *write, err error) {
	if !q.unfinished(w) {
		return
	}
	delete(q.writes, w.key.identity)
	q.bytes -= writeMemory(len(w.data))
	w.err = err
	close(w.done)
	if q.shrunk != nil {
		close(q.shrunk)
		q.shrunk = nil
	}
}

// enqueue queues a write and returns it, or the one that is already queued for the same chunk. If
// the queue is full, it returns a channel that is closed when there may be room. It returns neither
// if the drive is out of use.
func (d *drive) enqueue(w *write) (queued *write, shrunk <-chan struct{}) {
	d.mu.Lock()
	defer d.mu.Unlock()
	q := &d.queue
	if d.fault.Load() != nil {
		return nil, nil
	}
	if same := q.writes[w.key.identity]; same != nil {
		same.force = same.force || w.force
		d.scheduleLocked(same)
		return same, nil
	}
	if !q.hasRoom(len(w.data)) {
		if q.shrunk == nil {
			q.shrunk = make(chan struct{})
		}
		return nil, q.shrunk
	}
	q.writes[w.key.identity] = w
	q.waiting = append(q.waiting, w)
	q.bytes += writeMemory(len(w.data))
	q.fresh += len(w.data)
	d.scheduleLocked(w)
	return w, nil
}

// scheduleLocked makes sure that the writer takes a queued write in time.
func (d *drive) scheduleLocked(w *write) {
	q := &d.queue
	if w.force || q.fresh >= lingerBytes || q.bytes >= q.limit/2 {
		select {
		case d.wake <- struct{}{}:
		default:
		}
	} else if len(q.waiting) == 1 {
		d.linger.Reset(lingerTime)
	}
}

func newWrite(k *hashedKey, data []byte) *write {
	class := writeClass(len(data))
	pooled, _ := writeBuffers[class].Get().(*[]byte)
	if pooled == nil {
		pooled = new(make([]byte, 1<<class))
	}
	return &write{key: *k, data: append((*pooled)[:0], data...), pooled: pooled, done: make(chan struct{})}
}

// recycle frees the data of a finished write. Only the writer may call it, with drive.mu held.
func (w *write) recycle() {
	if !w.found {
		writeBuffers[writeClass(len(w.data))].Put(w.pooled)
	}
}

func (d *drive) put(k *hashedKey, data []byte) bool {
	now := d.cache.now()
	d.mu.Lock()
	ns := d.namespaceLocked(k.Namespace)
	ns.reuse.observe(k.fingerprint, now)
	declined := ns.declined.since(now) == 1
	hasRoom := d.queue.hasRoom(len(data))
	d.mu.Unlock()

	// Most chunks of a dataset that does not fit are turned away, so do that before copying them.
	if declined {
		d.cache.declinedWrites.Add(1)
		return false
	}
	var queued *write
	if hasRoom {
		queued, _ = d.enqueue(newWrite(k, data))
	}
	if queued == nil {
		d.cache.droppedWrites.Add(1)
	}
	return queued != nil
}

func (d *drive) store(ctx context.Context, k *hashedKey, data []byte) error {
	w := newWrite(k, data)
	w.force = true
	for {
		queued, shrunk := d.enqueue(w)
		if queued != nil {
			select {
			case <-queued.done:
			case <-ctx.Done():
				return ctx.Err()
			}
			if queued != w && errors.Is(queued.err, ErrFull) {
				continue // the writer may have declined another caller's write before it was forced
			}
			return queued.err
		}
		if shrunk == nil {
			return ErrNoDrive
		}
		select {
		case <-shrunk:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
