// Package chunk moves the bytes of chunked values from the nodes into the caller's memory.
//
// A [Reader] reads ranges of values whose manifests the caller has already looked up. It sends each
// chunk to its best node, and to the next if that fails (nodes.go). The two kinds of chunk differ in
// which nodes those are: the replicas of a replicated chunk's shard, or the owners of a cached one.
// For a large cached object, the node on the client's host comes before the owners (through.go).
// A chunk of a written piece counts as cached, and that node comes first if it has it (held.go).
//
// On a node, it first tries one-sided READs of the memory (index.go, resident.go). It asks the node
// to stage what is left, which it reads in the same way, and only as a last resort receives data
// over gRPC (fetch.go).
//
// Chunks are immutable and are stored with their full keys. Any copy that passes its checksums is
// therefore correct, and no read needs a quorum.
//
// A [Stream] adds read-ahead for one open value. All streams of a client share one [Budget].
package chunk
