package diskcache

import (
	"bytes"
	"context"
	"errors"
)

// A write is a chunk in a queue.
type write struct {
	key   hashedKey
	data  []byte        // immutable
	force bool          // whether to evict chunks that are in use; protected by drive.mu
	done  chan struct{} // closed after err is set
	err   error
}

// writeOverhead approximates the memory that a write takes in addition to its data.
const writeOverhead = 384

// queue holds the chunks that a drive has accepted but not written. It is protected by drive.mu.
type queue struct {
	limit   int
	bytes   int
	writes  map[identity]*write // all unfinished writes
	waiting []*write            // those that the writer has not taken yet, and finished ones
	shrunk  chan struct{}       // closed when a write finishes; nil if nobody waits for that
}

func newQueue(limit int) queue { return queue{limit: limit, writes: map[identity]*write{}} }

func (q *queue) hasRoom(size int) bool { return q.bytes == 0 || q.bytes+size+writeOverhead <= q.limit }

func (q *queue) unfinished(w *write) bool { return q.writes[w.key.identity] == w }

// finish completes a write, unless that has happened already.
func (q *queue) finish(w *write, err error) {
	if !q.unfinished(w) {
		return
	}
	delete(q.writes, w.key.identity)
	q.bytes -= len(w.data) + writeOverhead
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
	q.bytes += len(w.data) + writeOverhead
	select {
	case d.wake <- struct{}{}:
	default:
	}
	return w, nil
}

func newWrite(k *hashedKey, data []byte) *write {
	return &write{key: *k, data: bytes.Clone(data), done: make(chan struct{})}
}

func (d *drive) put(k *hashedKey, data []byte) {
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
		return
	}
	var queued *write
	if hasRoom {
		queued, _ = d.enqueue(newWrite(k, data))
	}
	if queued == nil {
		d.cache.droppedWrites.Add(1)
	}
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
