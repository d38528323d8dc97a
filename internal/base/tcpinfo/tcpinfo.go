// Package tcpinfo asks the kernel whether a TCP connection is moving, which tells a congested link
// from a peer that hangs. Reading it costs a system call, so callers do that only once a response is
// late. Only Linux provides the information.
package tcpinfo

import (
	"net"
	"time"
)

// delayFactor is how many round trips a connection may be silent because of the network alone: one
// for the response, and two to retransmit a lost packet.
const delayFactor = 3

// Info describes a connection. The zero value means that nothing is known.
type Info struct {
	// Active is when data last arrived, or when the peer last made room for data that is waiting to
	// be sent. The kernel of a hung process makes room only until its buffer is full.
	Active time.Time
	// RTT is a high estimate of the round-trip time, including the network's queues.
	RTT time.Duration
	// MinRTT is the shortest recent round trip.
	MinRTT time.Duration
	// Received is the total number of bytes that have arrived.
	Received uint64
}

// Of returns the state of c. A connection that is not a socket may provide it with a method
// TCPInfo() Info.
func Of(c net.Conn) Info {
	switch c := c.(type) {
	case *net.TCPConn:
		return ofSocket(c)
	case interface{ TCPInfo() Info }:
		return c.TCPInfo()
	}
	return Info{}
}

// Merge returns i with the signs of life and of congestion that another connection to the same peer shows.
func (i Info) Merge(other Info) Info {
	if other.Active.After(i.Active) {
		i.Active = other.Active
	}
	i.RTT = max(i.RTT, other.RTT)
	return i
}

// Deadline returns when to give up on a response that has been awaited since start, if the peer may
// be silent for limit. On an idle network and for a peer that hangs, that is start plus limit.
func (i Info) Deadline(start time.Time, limit time.Duration) time.Time {
	if i.Active.After(start) {
		start = i.Active
	}
	return start.Add(max(limit, delayFactor*i.RTT))
}
