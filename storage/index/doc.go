// Package index implements the immutable index that holds the listing of an origin prefix.
//
// An index is a B+ tree that is written once, in key order. Each reference to a block carries a
// [Summary] of the entries below it: their number, their total size and the sum of their hashes.
// Finding a key, finding a position and summarizing a range therefore each read one block per
// level, and [Diff] skips the ranges that two listings share.
//
// A [Writer] builds an index from sorted entries, and a [Sorter] from entries in any order. A
// [Reader] reads one through a [File]. A [View] is a range of its keys.
//
// For names like ImageNet's, an index takes about 35 bytes per key, of which up to 2 are in inner
// blocks. A leaf has 4 KiB.
//
// The keys of an index are relative to its base, the URL of a directory. An entry's hash covers its
// whole URL, so indexes with different bases agree on the ID of a [Revision].
//
// This package is not public: it may change in any release.
//
// # Format
//
// An index is a sequence of blocks, children before their parents, followed by a footer. As in ZFS,
// a block's checksum is stored in the reference to it. It therefore proves not only that the bytes
// are intact, but that they are the wanted block, from wherever they were read. The footer ends with
// its own checksum. Checksums are XXH3 hashes. Integers are varints, except where a size in bytes is
// given; those are little-endian.
//
//	block   = {record} {restart:2} restarts:1 level:1
//	record  = shared suffix-length suffix (entry | child)
//	entry   = size time-delta version                                      at level 0
//	child   = offset [0 skipped] length objects bytes hash:16 checksum:8   above level 0
//	version = hex-length<<1|has-rest hex [rest-length rest]
//	footer  = base-hash:8 root-offset:8 root-checksum:8 root-length:4 format:4 checksum:8
//
// A record stores only the part of its key that differs from the previous key in the block. The key
// of a child is the first key below it. A version's leading hexadecimal digits are packed two to a
// byte, which halves an S3 ETag.
//
// Every 16th entry of a leaf is a restart point, as in LevelDB: it has its whole key and time, so a
// lookup can start decoding there. The leaf ends with the offsets of those after the first.
//
// The highest bit of a leaf's level is set if it has entries without a position: markers (see
// [Entry.IsMarker]) or skipped names (see [SkippedEntry]).
package index
