// Package placement decides where shard replicas and leaders belong.
//
// Plan is a pure function of the cluster state and does not depend on the order of its input. It
// returns the next few steps. The caller executes any subset of them and calls Plan again with the
// new state. A balanced cluster yields an empty plan.
//
// # Priorities
//
// A plan has at most one move per shard. Moves are chosen in this order:
//
//   - Repair: replace missing and dead replicas, first in the shards closest to losing quorum.
//   - Drain: move replicas off draining nodes.
//   - Surplus: remove voters beyond the replication factor.
//   - Spread: move replicas to other failure domains.
//   - Balance: move replicas to less loaded nodes.
//
// Leadership is moved off draining nodes and outgoing replicas, and then balanced.
//
// # Spread
//
// Failure domains nest: zones contain racks, which contain hosts. Replica sets are ranked by their
// number of distinct zones, then racks, then hosts. Ties go to the set with fewer pairs in one
// domain, which prefers 2-2-1 to 3-1-1. Spread and balance moves never lower this rank. Repair and
// drain moves choose the best rank available.
//
// # Balance
//
// A node has two loads, replica count and bytes, each normalized by the cluster mean. Its cost is
// the sum of the squared loads. A move is planned only if the two nodes differ by more than
// Tolerance (and, for bytes, ToleranceBytes) and the total cost falls. The cost is convex, so
// greedy moves end near the optimum. Planning terminates because every move fixes a misplaced
// replica, improves spread, or lowers the cost without undoing either.
//
// Leader balancing is a convex-cost flow problem. There is an edge from node a to node b if a leads
// a shard in which b votes. Leadership shifts along shortest augmenting paths until none lowers the
// sum of squared leader counts.
//
// # References
//
// The priorities follow CockroachDB's allocator and TiKV's placement driver. For augmenting paths,
// see Ahuja, Magnanti and Orlin, "Network Flows", chapter 14.
package placement
