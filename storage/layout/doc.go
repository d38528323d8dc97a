// Package layout defines the format of the registered memory that servers write and clients read
// with one-sided READs. It performs no I/O and keeps no state.
//
// Integers are little-endian. Decoders treat their input as untrusted and never panic or read out
// of bounds. Encoders never truncate a field, and most panic instead, so callers must validate what
// comes from outside. Clients reject nodes with a different Version.
//
// This package is not public: it may change in any release.
//
// # Control record
//
// Region 0 holds a 64-byte record per shard replica. Each word is stored atomically.
//
//	offset  0  term         current Raft term; MaxUint64 if retired
//	        8  served_term  T while leading term T with an entry of T applied; otherwise 0
//	       16  config_id    index of the last applied Raft configuration
//	       24  applied      last log index applied to the arena
//	       32  layout_gen   incremented to invalidate cached addresses
//	       40  shard
//	       48  replica
//	       56  boot_id
//
// # Object
//
// Objects are 8-byte aligned.
//
//	offset  0  bits 0..7 state, 8..63 checksum
//	        8  version: Raft index of the write
//	       16  expiry in Unix milliseconds, or 0 for none
//	       24  bits 0..7 flags, 8..15 zero, 16..31 key length, 32..63 value length
//	       32  bits 0..15 length of the attributes, 16..63 modification time in Unix milliseconds
//	       40  key, then body, then block checksums of the body
//
// The body is the value followed by its encoded [Attributes], which are usually empty.
//
// The checksum covers everything except the state, plus the object's address and the cluster's
// seed, so a copy elsewhere does not validate. Only the state changes after an object is written.
// It shares a word with the checksum, so a torn read cannot pair one object's state with another's
// data.
//
// A value longer than BlockSize is followed by the 8-byte XXH3 hash of each of its blocks. The
// object's checksum covers these block checksums instead of the value. A reader of the whole value
// recomputes them. A reader of a part fetches the header, the key, all block checksums and the
// blocks that it needs, in any order. The header vouches for the block checksums and they vouch for
// the blocks, so bytes from another object, or from another position in this one, do not validate.
//
// # Index bucket
//
// A bucket is one 64-byte cache line.
//
//	word 0      bits 0..31 checksum, 32..55 chain, 56..63 flags
//	words 1..7  slots: bits 0..23 offset/8, 24..39 region, 40..47 size class, 48..63 fingerprint
//
// An empty slot is 0. The size class gives the number of bytes to read. chain is the one-based
// number of the next overflow bucket, or 0. The checksum covers the slots, flags, chain, bucket
// number and table ID.
//
// A hit does not need a valid bucket, because the object validates itself. A key is absent only if
// every bucket in its chain is valid and complete and no slot has its fingerprint. A matching slot
// that points to another key proves nothing, because the block may have been reused; the client
// then falls back to an RPC.
//
// # Index table
//
// A table is an array of home buckets followed by overflow buckets, in one region. A key's home
// bucket is the high word of KeyHash.Hi * Buckets, and its fingerprint is the low 16 bits of
// KeyHash.Hi.
//
// # Rejected alternatives
//
// A sequence lock for each bucket would need two READs, and would block readers while the writer is
// paused. The checks that replace it send about one miss in 10,000 to gRPC. Cuckoo and hopscotch
// hashing both move entries, so a reader could miss a key in both places.
package layout
