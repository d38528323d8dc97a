// Package checkpoint keeps the writes to a cache namespace safe until its origin has them, and
// uploads them. A namespace is called writable here once a client has opened it for writing. A
// training job stalls while it saves a checkpoint, so kvd acknowledges a write as soon as it is
// durable in the cluster, and uploads it afterwards.
//
//   - Package pieces decides which nodes store each large value, and replaces lost copies.
//   - Package holder stores this node's copies, and reads them for other nodes.
//   - Package writeback uploads the queued changes to the origin, in order.
//   - Package fsm, in the kvstore group, is the Raft state machine that holds the records of all
//     three.
//   - Package ownership tells readers where clients write, and keeps overlapping namespaces apart.
//
// No other group touches the files of pieces while a node runs.
//
// # Terms
//
// A value above the inline size limit (--max-inline-size, 1 MiB by default) is split into chunks of
// about 1 MiB. A manifest is the small record that names a value's chunks. A piece is up to 64
// consecutive chunks of one write. A copy is a file with one piece, and the node that stores it is
// a holder. A change is a committed write or delete that the origin does not have yet. All
// write-back keys of a namespace are in one shard, so one Raft log orders its changes. Below, "the
// leader" is the leader of that shard.
//
// A blob is the chunks that one write stores in the cluster. It is open until the client commits
// its manifest. An upload is the transfer of a change from the cluster to the origin.
//
// # From a job's write to the bucket
//
// The job waits for these steps:
//
//  1. The job writes a file through the mount, the S3 gateway or an SDK. Each of them ends up in
//     the Go client's object.Writer. In the mount (internal/frontend/mount/filesystem), a sequential write passes
//     through FS.Write, file.write and writeBuffer.write to object.Writer.Write. Once the value
//     outgrows the inline size limit, that calls blob.Client.Begin.
//  2. The leader serves that in kv.Service.BeginBlob. writeback.Service.ClaimRoom checks the
//     namespace's limits, and fsm's beginBlob creates the record of the blob.
//  3. blob.Writer.Write fills buffers with chunks and passes them to a pieceSink, whose open
//     method asks the leader for a piece. pieces.Manager.Open chooses two holders, preferably a
//     node on the writer's host and that node's fixed partner. It commits the piece's record (fsm's
//     openPiece), and has each holder create a file (holder.Service.Prepare).
//  4. pieceSink.send passes the chunks to the first holder: through shared memory on the same host
//     (holder.Service.WriteLent), and otherwise over gRPC (holder.Service.Write). The second holder
//     fetches them from the first with a one-sided RDMA READ (holder.Service.Forward). Both start
//     writing them to their files (piece.Store.Write). The chunks never enter the Raft log.
//  5. When a piece is full or the value ends, pieceSink.seal calls pieces.Manager.Seal. That
//     commits the piece's size and checksum (fsm's sealPiece), has the holders sync their files
//     (holder.Service.Confirm), and commits their answers (fsm's updatePiece).
//  6. The job closes the file. In the mount, handle.flush leads through file.commit to
//     object.Writer.Close. That waits for all pieces in blob.Writer.Finish, and sends the
//     manifest to kv.Service.Put. In one log entry, fsm's commitBlob checks that synced pieces
//     cover the value and stores the manifest, and enqueuePut appends a change to the namespace's
//     upload queue. The write is now visible to all readers. kv.Service.acknowledge answers the
//     client, after waiting for a permit if the cluster saves its state (see package state).
//
// A small value skips steps 2 to 5, and is stored in the log entry of step 6. The rest happens in
// the background, mostly in package writeback:
//
//  1. On the leader, uploader.dispatch finds the change and starts task.run for it.
//  2. task.uploadParts creates a multipart upload in the origin. For each part, leader.SendPart
//     chooses a holder, whose Service.sendPart reads the bytes from its own drive
//     (holder.Reader.Load) and uploads them (origin.Origin.PutPartFrom).
//  3. turn.awaitEarlier waits until the origin has the changes that were committed before this one
//     arrived. A checkpoint's completion marker therefore never appears before its files.
//  4. task.publish checks for a conflict, announces its request in the Raft log (task.attempt), and
//     completes the multipart upload (origin.Origin.Complete). The object is now in the bucket.
//  5. task.finish commits a step with which fsm's applyWriteBack removes the change from the queue.
//     A flush, which polls Service.GetBacklog, waits for this.
//  6. The value stays cached until leader.evict replaces it by a stub, which is a manifest that
//     points to the origin's object. Once the records of its pieces are gone, holder.Service.Sweep
//     deletes the files.
//
// # Failures
//
// If a holder fails while it receives chunks, the client seals the piece after the chunks that both
// holders have received, and continues in a new piece on other nodes. If a holder fails after the
// piece is sealed, repair has another node pull the piece from the surviving holder. If the leader
// fails, the next leader finds the pieces and the queue in its replica, and continues. If both
// holders of a piece are lost before the origin has it, the write is lost. The changes that wait
// for it stay queued and all others continue, so the origin keeps its last complete checkpoint
// (writeback/loss.go). Nodes that are told to stop first hand their pieces to the nodes that stay,
// or to the origin (writeback/shutdown.go).
//
// Every request with which package writeback changes the origin first waits for
// [writeback.Permits], in origin.Origin.attemptWrite (origin/write.go). If the cluster
// saves its state for a successor, package state grants that permit only under the cluster's lease,
// and explains why that keeps the two clusters from uploading at once. Creating a namespace needs
// no permit, but writes only hidden objects: the mark that identifies the origin, and probes that
// test access to it.
//
// # Rejected alternative
//
// The writing client could upload to the bucket itself. Every job would then need the origin's
// credentials, and the upload would stop when the job is preempted, which is exactly when the
// checkpoint matters.
package checkpoint
