// Package peer manages a node's connections to other nodes and carries Raft messages over them.
//
// A node runs up to thousands of Raft groups. A stream per group would be wasteful, and a slow peer
// must never block the goroutines that drive the groups. All groups therefore share two outgoing
// gRPC streams per peer: one for heartbeats and votes, and one for log entries and all other
// messages. Snapshots use separate RPCs. A stream carries messages in one direction, and the peer
// replies over its own streams.
//
// # The path of a message
//
//  1. Transport.Send encodes the message and appends it to one of the peer's two queues
//     (sender.enqueue). If the queue is full, it drops the message and reports the peer as
//     unreachable.
//  2. One goroutine per peer keeps both streams open, and reconnects with a backoff
//     (Transport.run). A stream begins with a handshake that identifies the sender and the intended
//     receiver (Transport.open). Package membership checks it on the receiving side.
//  3. sendLoop sends what is queued in batches. It adds a [Stamp] with the sender's clock and log
//     progress, from which package membership derives the cluster's time and detects rollbacks.
//  4. [Receive] decodes each batch and passes its messages to the receiver's Raft groups.
//
// When either stream fails, both are closed and their queues are emptied.
//
// # Cache nodes
//
// A cache node sends no Raft messages, so it exchanges a single stream with each server, for the
// handshake and the stamps, and none with other cache nodes. It connects to those for its first
// request, and disconnects after [IdleTimeout] without one. While a request is late,
// [Transport.Unresponsive] pings the other node.
//
// # Congestion and stalls
//
// On a congested network, entries can wait for seconds. Heartbeats that waited behind them would
// cause elections, so the stream for heartbeats and votes has its own TCP connection, as in etcd.
// We rejected a priority queue on one connection, because most of the waiting happens in the
// socket's buffers, where nothing can overtake.
//
// The second connection creates a failure of its own. Suppose that a switch with a wrong MTU drops
// a leader's large packets. Its heartbeats still arrive, so no follower calls an election, yet it
// can commit nothing. The sender therefore probes a busy connection for entries once per second
// (watchEntries). If a probe is unanswered and the kernel has seen no data move for three seconds,
// the sender withholds its heartbeats and votes from that peer until a large probe succeeds. The
// followers then elect another leader. A connection that is merely slow keeps moving data, so it is
// not affected.
//
// # Invariants
//
//   - Sending never blocks, and the queues are bounded. Dropping is safe because Raft retransmits.
//   - Messages without entries may fill a queue to twice its limit, so that bulk data cannot
//     displace the acknowledgments that let other groups commit.
//   - Every RPC made through [Transport.ConnTo] names its recipient, which checks the name before
//     it acts ([CheckRecipient]). An address does not identify a node: while a member is down,
//     another node, possibly of another cluster, may listen at its address.
//   - Receive rejects a message whose sender or recipient differs from the stream's, so the check
//     of the handshake covers every message.
package peer
