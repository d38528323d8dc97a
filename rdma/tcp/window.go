package tcp

import (
	"time"

	"github.com/kvd-io/kvd/internal/base/tcpinfo"
	"github.com/kvd-io/kvd/rdma"
)

const (
	// bulkBytes is the size above which a batch is subject to the window.
	bulkBytes = 64 << 10
	// minStep is the least number of bytes that a frame of a bulk batch asks for.
	minStep = 16 << 10
	// A window is between minWindow and maxWindow bytes. The minimum is small, because all clients of
	// a node together must not overflow the queue of its link.
	minWindow     = 2 * minStep
	initialWindow = bulkBytes
	maxWindow     = 64 << 20
	// A frame that is late although the round-trip time is below idleRTT has waited for a CPU. Small
	// frames would make that worse, so the window then shrinks no further than minIdleWindow.
	idleRTT       = 10 * time.Millisecond
	minIdleWindow = 1 << 20
	// windowSteps is the number of frames that a full window is divided into.
	windowSteps = 4
	// targetDelay is how long a frame should wait in queues.
	targetDelay = 50 * time.Millisecond
)

// A window limits the bytes that bulk batches have requested and not yet received to what the
// connection delivers within targetDelay and two round trips of the idle network, much as TCP Vegas
// does. TCP's own congestion control fills a link's queue until packets are lost, and a connection
// that loses several is as silent as a node that hangs.
//
// Responses arrive in order, so the window is also all that a small batch waits for, and all that a
// canceled one still transfers.
type window struct {
	limit    int
	inFlight int
}

// A ticket records the window's state when a frame was sent. It is zero for a small batch.
type ticket struct {
	bytes  int
	queued int // the bytes in flight, including the frame's
	sent   time.Time
}

func (w *window) step() int { return max(minStep, w.limit/windowSteps) }

func (w *window) send(bytes int, now time.Time) ticket {
	w.inFlight += bytes
	return ticket{bytes: bytes, queued: w.inFlight, sent: now}
}

// receive ends a frame that took the given time. While frames are prompt, the window grows to twice
// what is in use, so that a fast link divides no batch. link is needed only if the frame took longer
// than targetDelay.
func (w *window) receive(t ticket, took time.Duration, link tcpinfo.Info) {
	allowed := targetDelay + 2*link.MinRTT
	w.inFlight -= t.bytes
	switch {
	case took > allowed:
		deliverable := float64(t.queued) * allowed.Seconds() / took.Seconds()
		floor := minWindow
		if link.RTT < idleRTT {
			floor = minIdleWindow
		}
		w.limit = min(w.limit, max(floor, int(deliverable)))
	case t.queued > w.limit/2:
		w.limit = min(maxWindow, w.limit+t.bytes)
	}
}

// appendPieces appends the READs to pieces, divided so that none exceeds size. It divides them at
// multiples of minStep, which keeps aligned words whole.
func appendPieces(pieces, reads []rdma.Read, size int) []rdma.Read {
	size -= size % minStep
	for _, r := range reads {
		for at := 0; at < len(r.Dst); at += size {
			dst := r.Dst[at:min(at+size, len(r.Dst))]
			pieces = append(pieces, rdma.Read{Region: r.Region, Offset: r.Offset + uint64(at), Dst: dst})
		}
	}
	return pieces
}
