// Package chunk moves the bytes of chunked values from the nodes into the caller's memory.
//
// A [Reader] reads ranges of values whose manifests the caller has already looked up. It first tries
// one-sided READs of the nodes' memory (resident.go). It asks the nodes to stage what is left, which
// it reads in the same way (fetch.go), and only as a last resort receives data over gRPC. The two
// kinds of chunk differ only in which node has them: a replicated chunk is in the memory of its shard's leader and on the
// disks of all its replicas (replicated.go), and a cached chunk is on the node that owns its key
// (cached.go, owners.go).
//
// Chunks are immutable and are stored with their full keys. Any copy that passes its checksums is
// therefore correct, and no read needs a quorum.
//
// A [Stream] adds read-ahead for one open value. All streams of a client share one [Budget].
package chunk
