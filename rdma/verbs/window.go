package verbs

import "sync/atomic"

const (
	// windowBytes limits the bytes that the rails of one device borrow for READs in flight. It is
	// several times what keeps a 400 Gb/s link busy. More would only queue in the switches when many
	// nodes answer at once, and pause the other traffic of a lossless network.
	windowBytes = 4 << 20
	// ownBytes is what each rail may have in flight without borrowing. Rails therefore never wait
	// for each other, and nodes that have stopped answering cannot block the healthy ones.
	ownBytes = blockBytes
)

// A window holds the bytes that the rails of one device may have in flight beyond their own.
type window struct {
	lent      atomic.Int64
	borrowers atomic.Int64 // rails that want more than ownBytes
}

// lend lends up to n bytes and returns how many.
func (w *window) lend(n int64) int64 {
	for {
		lent := w.lent.Load()
		got := min(n, windowBytes-lent)
		if got == 0 || w.lent.CompareAndSwap(lent, lent+got) {
			return got
		}
	}
}

// shares returns the number of equal parts into which rails divide what the device has to lend. It
// is at least two, so that a newcomer need not wait for another rail to give something back.
func (w *window) shares() int64 { return max(w.borrowers.Load(), 2) }

// credit is one rail's account with its device's window.
//
// Invariant: inFlight <= ownBytes + borrowed.
type credit struct {
	window    *window
	inFlight  int64
	borrowed  int64
	borrowing bool // counted in window.borrowers
}

// room returns how many more bytes, up to want, the rail may post. The caller adds what it posts to
// inFlight and then calls settle.
func (c *credit) room(want int64) int64 {
	need := c.inFlight + want - ownBytes
	if need > c.borrowed {
		if !c.borrowing {
			c.borrowing = true
			c.window.borrowers.Add(1)
		}
		need = min(need, windowBytes/c.window.shares())
		c.borrowed += c.window.lend(max(need-c.borrowed, 0))
	}
	return min(want, ownBytes+c.borrowed-c.inFlight)
}

// settle returns to the window whatever is not in flight.
func (c *credit) settle() {
	if !c.borrowing {
		return
	}
	need := max(c.inFlight-ownBytes, 0)
	c.window.lent.Add(need - c.borrowed)
	c.borrowed = need
	if c.inFlight == 0 {
		c.borrowing = false
		c.window.borrowers.Add(-1)
	}
}
