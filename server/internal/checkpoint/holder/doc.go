// Package holder stores a node's copies of pieces. A piece is a run of chunks of a large value in a
// writable namespace, a copy is a file with one piece, and a node that has a copy is a holder. The
// leader of the piece's shard decides which nodes hold it (see package pieces). This package
// carries out the leader's requests, receives the chunks from writers, and reads them back. Package
// storage/piece manages the files.
//
// # The write path
//
// A job waits while its checkpoint is written, so each chunk should cross the network once, and no
// step should wait for a drive until the piece is sealed. Chunks travel in batches along a chain
// from the writer to the first holder and on to the second.
//
//  1. The leader calls [Service.Prepare] on both holders. Each creates a file and reserves its
//     space.
//  2. The writer sends a batch to the first holder. If they share a host, the request has only an
//     offset in shared memory ([Service.WriteLent]), which may be the job's own tensor. Otherwise it
//     has the data ([Service.Write]), and the writer sends each chunk separately, over several
//     connections.
//  3. receive copies the batch into the node's write buffer (buffer.go), verifies its checksums,
//     and starts writing it to the file.
//  4. forward sends the buffer's address to the second holder, whose [Service.Forward] fetches the
//     batch with one-sided READs and then does the same as step 3. If shared memory or a READ
//     fails, the sender repeats its request with the data.
//  5. The first holder answers the writer. The batch is now in the memory of both holders, but not
//     yet durable.
//  6. Once the writer has sealed the piece, the leader calls [Service.Confirm]. Each holder waits
//     for its writes, compares the chunks with the piece's checksum, and syncs the file.
//
// For example, suppose that the second holder's drive fails after step 5. The holder then refuses
// the next batch, and the first holder names it in its answer, so the writer continues in a new
// piece on other nodes. In step 6, the second holder answers that its copy is not synced. The
// leader has a third node read the piece from the first holder ([Service.Pull]) before it answers
// the writer.
//
// # Sharing the link
//
// A job waits for its saves, but usually not for their upload to the origin, so uploads yield to the
// batches that the node receives (activity.go). Writers queue behind each other, and one that has
// waited long asks [Service.Progress] before it takes its holders for slow.
//
// # Reading
//
// A [Reader] finds a piece's holders and asks one after another for each chunk. It serves pulls,
// uploads to the origin, and the cache in package readthrough, through which clients read.
//
// An upload needs the checksum of a part before it sends the part. A holder combines the CRCs of
// the chunks that it has received (crc.go), so it usually does not have to read the part twice.
//
// # Deleting copies
//
// The leader never sends a request to delete a file, because a node that was down would miss it.
// Instead, [Service.Sweep] periodically reports all of the node's files to the leaders of their
// shards. Each leader answers with the copies that are in no piece's record, and Sweep deletes
// those. One mechanism thus covers deleted values, abandoned blobs, replaced copies, and files
// that a delayed Prepare has created.
//
// # Invariants
//
//  1. No other process writes to a node's memory, and chunks are verified after they have been
//     copied into it. A sender that changes or reuses its memory therefore cannot corrupt a copy.
//  2. Only the client that opened a piece can send chunks as its writer, and only to the first
//     holder. No other client can thus alter the value, and all holders get the same chunks.
//  3. A buffer is reused only after its chunks have been written and the other holder has answered,
//     because the drive and the other holder both read from it.
//  4. Chunks from another holder have their own share of the write buffer and wait for no other
//     node, so two holders that forward to each other cannot deadlock.
//  5. A file is deleted only when its shard's leader releases it, in answer to a report that was
//     made after the file was created. Only the leader knows whether a copy is the last one.
//
// # Rejected alternatives
//
// The writer could send both copies itself, but it would use its host's link twice, and would have
// to expose its memory to a remote node. The copies could be kept in the cache's disk tier, but
// that never syncs and evicts whole segments.
package holder
