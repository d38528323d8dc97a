// Package storage has no code. Its subpackages keep a node's data:
//
//   - In memory: arena, in the format that layout defines.
//   - On drives: engine and vlog for replicated data, diskcache for cached data, and piece for large
//     values on their way to a bucket.
//   - In buckets: origin reads and writes them, and index is the format of their listings.
//
// This package is not public, and neither are its subpackages: they may change in any release.
package storage
