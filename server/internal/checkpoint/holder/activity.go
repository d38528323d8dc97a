package holder

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

const (
	// maxPause is the longest pause that counts as part of a save. It covers the time that a writer
	// takes to send its next batch, and that the last ranks of a job take to sync and commit their
	// values. Their requests cross this node's link even if their chunks do not.
	maxPause = 500 * time.Millisecond
	// saveWeight is the number of bytes that a busy node receives for each byte that it uploads.
	saveWeight = 10
	// yieldInterval is how often a waiting upload checks whether it may start. Waking all of them
	// after each batch would cost more on a fast link.
	yieldInterval = 20 * time.Millisecond
)

// An activity follows the batches that a node receives, so that uploads can yield to them. The zero
// value is idle.
//
// A node is busy while it is receiving a batch, and afterwards for as long as that took, up to
// maxPause. A save that fills the link thus keeps the node busy between its batches, whereas a writer
// that leaves the link mostly idle delays no upload for long.
type activity struct {
	mu        sync.Mutex
	running   int
	began     time.Time // when running last rose from zero
	ended     time.Time // when a batch last ended
	busyUntil time.Time // applies while running is zero
	received  int64     // the bytes of all batches that have ended
	waiting   int64     // the bytes of the uploads that are yielding
}

func (a *activity) begin() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.running == 0 {
		a.began = time.Now()
	}
	a.running++
}

// end records the end of a batch of the given size in bytes.
func (a *activity) end(size uint32) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.running--
	a.received += int64(size)
	a.ended = time.Now()
	pause := min(a.ended.Sub(a.began), maxPause)
	if until := a.ended.Add(pause); until.After(a.busyUntil) {
		a.busyUntil = until
	}
}

// within reports whether a batch has ended in the last d.
func (a *activity) within(d time.Duration) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return time.Since(a.ended) < d
}

// yield delays an upload of size bytes while the node is busy, until writers have had their share for
// it and for the uploads that were already waiting, or until ctx is done.
func (a *activity) yield(ctx context.Context, size int64) {
	a.mu.Lock()
	a.waiting += size
	turn := a.received + saveWeight*a.waiting
	a.mu.Unlock()

	for a.delays(turn) && ctx.Err() == nil {
		syncutil.Sleep(ctx, yieldInterval)
	}

	a.mu.Lock()
	a.waiting -= size
	a.mu.Unlock()
}

// delays reports whether an upload must wait whose turn comes once the node has received that many bytes.
func (a *activity) delays(turn int64) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	busy := a.running > 0 || time.Now().Before(a.busyUntil)
	return busy && a.received < turn
}
