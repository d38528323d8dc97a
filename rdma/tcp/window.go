package tcp

import (
	"math"
	"time"

	"github.com/kvd-io/kvd/internal/base/tcpinfo"
)

const (
	// bulkBytes is the size above which a batch is subject to the window.
	bulkBytes = 64 << 10
	// minStep is the least number of bytes that a frame of a bulk batch asks for.
	minStep = 16 << 10
	// minStripe is the same for a stripe. It lets even the smallest window try several flows.
	minStripe = minWindow / 4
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
	// A stripe should wait for between minStripeDelay and maxStripeDelay, and for targetDelay if the window
	// has referenceWindow bytes.
	minStripeDelay  = targetDelay / 2
	maxStripeDelay  = 2 * targetDelay
	referenceWindow = 512 << 10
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
	sockets  int // the most that have carried the window at once
}

// A ticket records the window's state when a frame was sent. It is zero for a small batch.
type ticket struct {
	bytes   int
	queued  int // the bytes in flight, including the frame's
	sent    time.Time
	striped bool // other sockets share the window
}

func (w *window) room() int { return w.limit - w.inFlight }

func (w *window) step() int { return max(minStep, w.limit/windowSteps) }

// stripe returns the size of a stripe, given the number of auxiliary connections that are open and that may be.
// While more may be opened, a third of the window is left for them.
func (w *window) stripe(open, capacity int) int {
	sockets := min((1+open)*3/2, 1+capacity)
	return max(minStripe, w.limit/sockets)
}

// useOneSocket reduces a window that several sockets have carried to the share of one.
func (w *window) useOneSocket() {
	if w.sockets > 1 {
		w.limit = max(minWindow, w.limit/w.sockets)
		w.sockets = 1
	}
}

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
		w.shrink(int(deliverable), link)
	case t.queued > w.limit/2:
		w.limit = min(maxWindow, w.limit+t.bytes)
	}
}

// receiveStripe is like receive for a stripe. link is needed only if it took longer than minStripeDelay.
//
// A stripe may be late because of its own flow, so it scales only its own share of the window.
//
// The kernel keeps the backlog of one socket out of the link's queue, but not that of many. If two nodes
// read from each other, the requests of each thus wait behind the stripes of the other, and the one that began
// later would leave its own direction half idle. requestDelay, the part of took for which the request was
// queued, therefore does not count. A smaller window also tolerates more delay, so that windows which see the
// same delay converge, as in Swift (Kumar et al., SIGCOMM 2020).
func (w *window) receiveStripe(t ticket, took, requestDelay time.Duration, link tcpinfo.Info) {
	tolerance := 1 + math.Sqrt(referenceWindow/float64(w.limit))
	delay := min(time.Duration(tolerance*float64(minStripeDelay)), maxStripeDelay)
	allowed := delay + min(requestDelay, maxStripeDelay) + 2*link.MinRTT
	scale := min(allowed.Seconds()/took.Seconds(), 2)
	limit := w.limit + int(float64(t.bytes)*(scale-1))
	w.inFlight -= t.bytes
	switch {
	case took > allowed:
		w.shrink(limit, link)
	case t.queued > w.limit/2:
		w.limit = min(maxWindow, limit)
	}
}

func (w *window) shrink(limit int, link tcpinfo.Info) {
	floor := minWindow
	if link.RTT < idleRTT {
		floor = minIdleWindow
	}
	w.limit = min(w.limit, max(floor, limit))
}
