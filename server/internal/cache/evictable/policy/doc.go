// Package policy chooses the values to evict from a namespace.
//
// LRU suits most workloads, but not a job that reads each value once per epoch. If the values do
// not all fit, LRU evicts most of them just before their turn, whereas any fixed subset hits with
// the share that fits. A fixed subset in turn fails a job that has moved on to other keys. The
// policy therefore simulates both, and the one with more hits lately says which values are cold
// (duel.go).
//
// A new value enters a small LRU queue, probation, so that a job can always read what it has just
// put. It moves on to the rest of the namespace once there is room. Values are evicted in this
// order:
//
//  1. Cold values, least recently used first. Under LRU there always are some.
//  2. The values by which probation exceeds its share. This is what keeps a subset fixed.
//  3. Any values, least recently used first, for example after the limit has been lowered.
//
// The newest value is never evicted, unless it exceeds the limit by itself.
//
// The policy has no list of all records. It finds candidates in samples, which move through each
// shard from the oldest record on, like the hand of CLOCK. It remembers the last use of as many
// values as its memory allows. Any other value is cold if it is old enough and the winning
// simulation has cold values. A namespace with a billion values thus follows FIFO in place of LRU.
//
// Under LRU, the least recently used eighth of the values is cold. In a fixed subset, a value is
// cold once it has been idle for 2.5 epochs. The history of uses may take a 32nd of the heap.
//
// Two patterns of use lose hits. A reader that follows a writer, and starts while the fixed subset
// is winning, misses about as many values as it is behind. And a long single pass over new keys
// looks like a new dataset, so it evicts values that are in use. Protecting every value that has
// been read would prevent the second, but values that nobody reads again would then keep out a new
// dataset.
//
// No node sees a one-sided read, so clients report their reads, after 20 ms or more. clock.go
// explains how the policy dates such a read. A report that arrives between two shards' parts of a
// batch can make the first part look too old, which costs hits.
package policy
