// Package piece stores copies of pieces as files. A piece is a run of consecutive chunks of a large
// value in a writable namespace, and a copy is one node's file of a piece. Until the value has been
// uploaded to its origin, the copies are all that protects an acknowledged write.
//
// A copy goes through these steps:
//
//  1. [Store.Create] chooses a drive, reserves space, and creates a file whose name ends in
//     ".open".
//  2. [Store.Write] adds batches of chunks, in any order, without waiting for the drive. Each chunk
//     has a fixed position in the file, and a header with its identity and checksums (format.go).
//  3. [Store.Confirm] seals the copy: it checks the chunks against the piece's checksum, syncs the
//     file, renames it so that its name describes its contents, and syncs the directory.
//  4. [Store.Read] serves its chunks, and [Store.Scrub] verifies them periodically.
//  5. [Store.Remove] unlinks the file.
//
// The directory is therefore the only index, and there is no log to replay or space to compact. If
// the process crashes before the rename, the next process finds an open file. Confirm then reads
// the whole file, and seals it if all chunks are intact. Files use direct I/O where the file system
// allows it.
//
// This package is not public: it may change in any release.
//
// # Invariants
//
//  1. Confirm succeeds only if the file has the given contents, and the file and its name are
//     durable, because the cluster acknowledges writes on that basis.
//  2. Only sealed copies are read, and every byte that a read returns has been verified, so that
//     damage leads to another copy being used and not to wrong data.
//  3. A copy for which a write or a sync has failed is never confirmed, because a second sync may
//     succeed without having stored anything.
//  4. Only Remove deletes a file, because a damaged copy may still have the only intact instance of
//     some chunks.
//  5. No caller waits for a hung drive for longer than stallAfter (drive.go), so that the cluster
//     can replace the drive's copies.
//  6. A sealed copy counts as lost only on evidence ([IsLost]), because the cluster may roll back
//     the writes that depend on it.
package piece
