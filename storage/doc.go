// Package storage has no code. Its subpackages keep a node's data in its memory and on its drives:
//
//   - In memory: arena, in the format that layout defines.
//   - On drives: engine and vlog for replicated data, diskcache for cached data, and piece for large
//     values on their way to a bucket.
//   - In both: index is the format of a bucket's listing. Package origin reads and writes buckets.
//
// This package is not public, and neither are its subpackages: they may change in any release.
package storage
