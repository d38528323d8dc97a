// Package readthrough serves the objects of an origin, such as an S3 bucket or a directory, from
// this node's memory and drives, and loads what is missing.
//
// A dataset can be fetched again, so replicating it through Raft would waste memory and write
// bandwidth. Instead, an object is divided into chunks of about 1 MiB, and each chunk is cached by
// one node, its owner. Four neighboring chunks, a run, have the same owner. Clients compute the
// owner by rendezvous hashing over the nodes that they can reach, and a node serves whatever it is
// asked for. Failover therefore needs no agreement, and a disagreement costs only a duplicate read.
//
// A node keeps its place in the ranking of owners even if it loses its data directory, because its
// cache drives may still have its chunks. A rebuilt server inherits its predecessor's place, and a
// cache node derives its place from its host name and address. A failed drive still counts toward
// its node's capacity, so that chunks do not move away and back.
//
// A node has two tiers: the arena, which is memory that clients read with one-sided RDMA READs, and
// the disk tier. A client calls Fetch when it cannot read a chunk from the arena by itself.
//
// A write-back chunk belongs to a value that a client has written to the cluster. It comes from its
// holders, the nodes that have it on their drives, instead of the origin. Package catalog defines
// revisions, tags and indexes.
//
// # Serving a fetch
//
//  1. Server.fetch authorizes the request and chooses a role from its mode (roles.go). parseChunks
//     derives the cache key of each chunk.
//  2. store.readLocal answers the hits. A chunk in the arena is answered with its address. A chunk
//     on disk that the arena will admit is verified and moved there (store.promote). Any other
//     chunk on disk is read into a slot, which is a temporary buffer in the arena's staging memory,
//     and is answered with the slot's address and the stored checksum (store.stage). The node
//     neither copies nor hashes such a chunk. If there is no slot, or the client cannot use READs,
//     the data travels inline in the gRPC stream.
//  3. The role loads the misses in the background (fetch.startLoad). A load in progress is called a
//     flight. Concurrent requests for a chunk join one flight (loader.loadRun), so a thousand
//     clients cause one request to the origin. Neighboring chunks share a request too
//     (store.readOrigin).
//  4. store.keep offers each loaded chunk to both tiers.
//  5. gather sends the hits after at most 5 ms, and then a response every 250 ms until all misses
//     are answered. These responses double as heartbeats, because no fixed timeout would suit both
//     a hung node and a slow origin. Step 2 sends heartbeats too, if it takes that long.
//  6. The client READs and verifies the slots. Its next request on the stream releases them, as
//     does the end of the stream or a timer (heldSlots).
//
// Suppose that a client is paused between steps 5 and 6. After a second, the node reuses the slot
// for another chunk. The client wakes up, READs the wrong bytes, and finds that they do not match
// the checksum in the response. It asks again, this time for inline data. The node verifies inline
// data itself, so a chunk that is really damaged on disk is deleted and loaded again.
//
// Protecting slots with leases was rejected. Chunks are immutable, so a checksum detects every
// premature reuse without a round trip, and a client that dies cannot pin memory.
//
// In step 2, a read of a drive that hangs for a second counts as a miss. In step 3, a node that has
// not prefaulted its arena faults in the memory for a large miss while it waits for the origin.
// Afterwards, those page faults would compete with the responses for the CPUs.
//
// # Hints
//
// A job that shuffles within windows tells the owners which chunks to prefetch and which to release
// (see docs/design/chunks.md). One process sends a request for every 4 MiB that it prefetches, and
// for up to 1,024 chunks that it releases. A node serves at least 64 prefetches of a namespace at a
// time. If a node gets a hint in place of an owner that is still connected, it passes the hint on
// to that owner.
//
// Warm and evict jobs cannot take the place of hints, because they need a quorum and a token that
// can write, and they evict the chunks of any namespace. Deleting the previous window would take
// chunks from other jobs, and discard data that fits. Prefetching alone is not enough either,
// because a node could not tell one job's previous window from another job's next one.
//
// # Other protocols
//
//   - peers.go explains how a node fills misses from other nodes.
//   - metadata.go explains how live clients share their lookups and listings of the origin.
//   - ranges.go explains why some misses get only their range from the origin.
//   - indexes.go explains how listings are cached like objects.
//   - revalidate.go explains how a node notices a file that has been replaced without a new version.
//   - missed.go explains how a node that was unreachable at that time catches up.
//   - history.go explains how a tagged revision stays readable after the origin has changed.
//
// Fetch also serves two kinds of chunks that do not come from an origin, because they need the same
// slots: those of replicated values (replicated.go), and those of large values that were written to
// a writable namespace and are stored in pieces (writeback.go). The chunks that clients put into a
// namespace that evicts share the tiers too (evictable.go).
//
// # Invariants
//
//  1. Only a node's configuration defines stores. Requests supply a key, never an endpoint.
//     Otherwise a client could make the node send its credentials to any server. The local cache
//     has no credentials, and uses the store of the origin.Requester that a request names.
//  2. The node derives a chunk's key from everything that determines the chunk's contents. A key
//     therefore never names two byte strings, any cached chunk that passes its checksum is correct,
//     and caches need no coherence protocol. The exception is the subject of revalidate.go.
//  3. A chunk is cached only if it is complete, and only under the size and version with which the
//     origin served it. A request with an invented size or version fails and caches nothing, so one
//     client cannot corrupt the reads of others.
//  4. The age of cached metadata counts from before its request was sent. Otherwise a slow lookup
//     could give a new job what the origin had before that started.
//  5. This package never changes a catalog, and a fetch reads one only if the requested version is
//     no longer current. Thus a missing mount cannot shrink a dataset, and reads need no quorum.
//  6. A slot is never reused during disk or origin I/O, because late I/O would overwrite a chunk
//     that the node may already have verified. At any other time reuse is safe, because the client
//     takes the checksum from the response and not from the slot.
//  7. Bytes from the disk tier are verified before they enter the arena or travel inline. The arena
//     would otherwise give damaged bytes a valid checksum, and clients do not verify inline data.
//  8. While a request waits for an origin, only its stream counts against the node's admission
//     limits. Otherwise one origin that hangs would block the requests of all namespaces.
//  9. A local copy, which is a chunk that a node keeps for its own host without being the owner,
//     never goes to the disk tier and takes no memory from an owned chunk. Otherwise each host
//     would write all that it reads, and duplicates would displace the cluster's only cached
//     instance of a chunk.
package readthrough
