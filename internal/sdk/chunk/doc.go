// Package chunk moves the bytes of large values from the nodes into the caller's memory.
//
// A value is divided into chunks of about 1 MiB, and a chunk into blocks of 32 KiB that each have a
// checksum. The value's manifest, which package object has already looked up, names the chunks. A
// chunk is of one of four kinds, which differ in the nodes that serve it:
//
//   - A cached chunk belongs to an object of an origin. Any node can load it, but clients ask its
//     owner, which they find by rendezvous hashing. Four neighboring chunks, a run, have the same owner.
//   - A written chunk belongs to a value that is stored in pieces. It counts as cached, but its
//     owner loads it from a node that holds the piece.
//   - An evictable chunk counts as cached too, but only the node to which it was put has it (put.go).
//   - A replicated chunk is on the replicas of its shard. Only the leader keeps it in memory.
//
// A [Reader] takes each request as a [Range] and answers it with a [Result]. A part is the share of a
// range that lies in one chunk, and a batch holds the parts that go to one node together.
//
// # A hit
//
//  1. [Reader.Read] divides the ranges into parts, and derives the key of each chunk (Reader.place).
//  2. Reader.callNodes ranks the nodes for each part, and sends a batch to each of the best in
//     parallel. Reader.readFrom takes a batch through the remaining steps.
//  3. The client searches the node's index with one-sided READs (attempt.locate). On the node's own
//     host, a READ is a copy from shared memory.
//  4. It READs each chunk's header, its checksums and the blocks that the part overlaps, and verifies
//     them (attempt.read). Whole blocks go straight to the destination.
//
// A call for one evictable chunk in shared memory first tries steps 3 and 4 alone (Reader.readShared).
//
// # A miss
//
// A part is a miss if step 3 does not find it, if step 4 rejects it, or if READs are not available.
//
//  5. Reader.fetch asks the node, which loads the chunk from its drives, a peer or the origin. While
//     the node reports that it is waiting, Reader.sendAll starts more batches to cover the latency.
//  6. The node answers with an address in its cache or in a slot, which is a temporary buffer. The
//     client reads that as in step 4.
//  7. If that fails, Reader.fetchInline asks for the data itself, over gRPC. Small parts begin here.
//  8. If the node fails or hangs, callNodes sends the part to the next best. Package owner decides
//     when to give up.
//
// A part is small if it is under 16 KiB. Getting its data in the node's answer saves a round trip.
//
// Suppose that a node evicts a chunk between steps 3 and 4 and reuses its memory. The client READs
// another chunk's bytes, finds that the key or a checksum does not match, and continues with step 5.
// Clients therefore take no locks or leases, and one that dies cannot pin a node's memory.
//
// # Other protocols
//
//   - stream.go explains how a [Stream] reads ahead in one open value. The streams of a client share
//     one [Budget] of memory, which package bufpool provides.
//   - through.go explains why a scan asks the node on its own host before the owner.
//   - missing.go explains how a reader learns that an evictable value is lost.
//   - held.go explains how a job that restarts loads its checkpoint from its own host.
//
// Hints, descriptions, attributes and locations are not reads, but reach their owners through
// callNodes too.
//
// # Invariants
//
//  1. Chunks are immutable and are stored with their full keys. Any copy that passes its checksums is
//     therefore correct, and no read needs a quorum.
//  2. The bytes of a READ are verified after they have been copied, because the node may overwrite its
//     memory at any time.
//  3. The address of a chunk is trusted only for session.AddressTTL. Later it may lie inside another
//     value, whose writer could have imitated the chunk with its checksums.
//  4. Nothing writes to a destination after Read has returned, even if it was canceled.
//  5. A prefetch that leaves a chunk in shared memory keeps no address. The deferred copy begins at
//     step 1, so an eviction in between costs only time.
package chunk
