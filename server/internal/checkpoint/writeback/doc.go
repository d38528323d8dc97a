// Package writeback uploads the writes and deletes of writable namespaces to their origins. An
// origin is the bucket or directory that a namespace caches.
//
// A change is a write or delete that the cluster has acknowledged. It is dirty until the origin has
// it, and its value is clean afterwards. Frameworks mark a checkpoint as complete by writing a last
// file, and then delete older checkpoints, so the order of the changes matters as much as their
// contents. The rule is that the origin gets each job's changes in the order of their commits, as
// if from one slow writer that used it directly.
//
// The cluster recognizes a job by its directory. With each change, a client declares the directory
// that it is writing, which is normally the URL that it has opened. Two directories overlap if they
// are equal or one contains the other. Jobs whose directories do not overlap are independent, and
// their uploads are not ordered.
//
// Package fsm appends each change to the namespace's upload queue, in the Raft log entry that
// commits it. The leader of that shard runs an uploader, which has a task for each of the oldest
// changes and records their progress in the same Raft log.
//
// # Terms
//
//   - The leader is the node that leads the shard with a namespace's upload queue.
//   - A backlog is the dirty changes of a namespace or directory. A flush is a client's wait until
//     the backlog that existed at its start has been uploaded. A backlog is blocked if an upload
//     has an error that needs an operator or has outlasted a few retries.
//   - A key's record is its entry in the shard. It holds a small value itself, or a manifest that
//     locates a large one. A stub is the record of a value whose bytes only the origin has, and a
//     tombstone is the record of a deleted key.
//   - A large value is stored as pieces. Each piece has a copy on the drives of a few nodes, its
//     holders (see package checkpoint). A part is one request's share of a multipart upload.
//   - A log is a value that grows by appends, such as a job's metrics file. It has nothing to do
//     with the Raft log, to which "log entry" and "log index" always refer.
//   - A completion marker is a checkpoint's last file. A directory marker is an empty object whose
//     key ends in a slash. A mark is neither: it is a hidden object that identifies the origin.
//   - Cached metadata is the result of an earlier lookup or listing of the origin. Clients cache
//     it, and so does the key's owner, the node to which hashing assigns a key's lookups.
//   - A successor is a cluster that has taken over the state that this one saves in a bucket, or
//     was recovered from this one. Its generation number is higher (see package state).
//   - A client is fenced if its writes may have been lost since it was opened. It can then neither
//     write nor flush. Its timeline names the cluster and the latest rollback at the time it was
//     opened.
//
// # Refusals
//
// Later changes wait for a change that the origin refuses, so no refusal may block a queue for
// good. The origin's driver classifies each error, and kvd responds in one of three ways.
//
// It repeats the request with backoff after no response, a server error, throttling, a wrong
// digest, or rejected credentials that have worked before. If the request is visible, the task
// first inspects the key again. kvd also corrects a wrong region, omits a storage class that the
// origin refuses, and repeats a failed condition for the key's new version unless the change
// conflicts with that version.
//
// It begins another multipart upload, and sends all parts again, if the upload or one of its parts
// is missing. It also does so if another writer has overtaken the completion, if the completion has
// a wrong digest, or if the origin has refused the completion four times although its condition
// holds. If the origin refuses to copy a part, kvd sends the bytes instead, unless only a source
// that has changed had them.
//
// It reports any other refusal in flushes and health checks, with the key and the cause, and keeps
// trying. That includes denials, a missing or full bucket, unusable encryption keys, and requests
// that are invalid, too large or not implemented. The health check also names any failing change
// that is ten seconds old.
//
// A file system would refuse a/b if it has the file a, so the leader refuses such a put before it
// is queued. While the file system does not answer, the leader can compare the put only with the
// queue.
//
// # Overviews
//
// Each of these files begins with an overview of its protocol:
//
//   - uploader.go: the upload queue, and the steps of one change.
//   - order.go: which changes wait for which, and logs, whose uploads are deferred.
//   - dispatch.go: which changes have tasks.
//   - steplog.go: sharing log entries between the steps of small files.
//   - freeze.go: making a queued value final.
//   - task.go: late requests, which the origin applies after their sender has given up.
//   - lookahead.go: inspecting a key while the previous change is in flight.
//   - awaitcopy.go: server-side copies, whose source another program may replace.
//   - spans.go: recording which writes were concurrent.
//   - conflict.go: objects that another program has changed.
//   - precedence.go: objects that kvd has written without this cluster.
//   - senders.go: which node sends each part of a large value.
//   - resume.go: continuing a multipart upload after a change of leader.
//   - hash.go: keeping the hash of a value that was written through kvd-s3.
//   - room.go: the limits on dirty data.
//   - loss.go: changes that have lost their data, and rollback.
//   - rebuild.go: logs that have lost only what the origin already has.
//   - shutdown.go: shutting a node down without losing writes.
//   - confirm.go: clean records whose objects another program has changed.
//   - space.go: evicting clean values and pruning their records.
//   - marks.go: making sure that all nodes write to the same origin.
//
// # Invariants
//
// A request is visible if it changes what readers of the origin see: a put, a delete, or the
// completion of a multipart upload.
//
//  1. A task sends a visible request for a change only after two sets of changes have left the
//     queue: the earlier changes of the same key, and the changes of overlapping directories that
//     were acknowledged before this change reached the leader. A completion marker thus never
//     appears without its files. order.go explains two exceptions: a large new file waits only for
//     what was acknowledged before it was opened, and a put does not wait for the logs of other
//     keys.
//  2. A change leaves the queue only once the origin has it, when it is merged into an earlier
//     change, or when an operator discards it. An empty queue therefore means that nothing is left
//     to upload.
//  3. A visible request is conditional on the version that the task has just found in the origin,
//     or on the key's absence, so it cannot replace an object that was not checked for a conflict.
//     It is recorded in the Raft log before it is sent, which only the leader of the current term
//     can do, so a deposed leader starts no new request.
//  4. If a request may still be in flight when its change leaves the queue, the key's next change
//     waits for Config.RequestLifetime. The request's condition alone would not stop it, because a
//     key can return to an earlier state.
//  5. A multipart upload is recorded before it gets parts, and has ended before its change leaves
//     the queue, so that no parts are orphaned and no deposed leader can complete it later.
//  6. A key's record is removed only if reads that do not find it see the same state of the origin
//     or a newer one. Otherwise an acknowledged write would appear to be undone.
//  7. A node inspects and changes an origin only if it has just seen the namespace's mark there, or
//     has just recreated the mark. It recreates a mark only in a bucket, and only if it has seen
//     the mark in that bucket before or no live node has ever seen it. A misconfigured node would
//     otherwise upload to the wrong place.
//  8. While a change is known to lack data, no later change of its job sends a visible request,
//     even if the two were concurrent, so that the origin keeps its last complete checkpoint. The
//     lack of data is not recorded in the Raft log, so the uploads resume by themselves if a holder
//     returns.
//  9. If the cluster saves its state under a lease (see package state), this package sends a
//     request that changes an origin only while that lease is valid. A cluster and its successor
//     therefore never upload at once, although a request that was already under way can arrive
//     late. Creating a namespace writes hidden objects (its mark and probes) without that check.
//  10. Only a lookup that was sent after a key's upload had finished can contradict its record.
//     Trusting older cached metadata, or the key's absence from a listing, could undo an
//     acknowledged write.
package writeback
