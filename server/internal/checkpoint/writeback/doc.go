// Package writeback uploads the writes and deletes of writable namespaces to their origins. An
// origin is the bucket or directory that a namespace caches.
//
// A change is a write or delete that the cluster has acknowledged. It is dirty until the origin has
// it, and its value is clean afterwards. Frameworks mark a checkpoint as complete by writing a last
// file, and then delete older checkpoints, so the order of the changes matters as much as their
// contents. The rule is that the origin gets each job's changes in the order of their commits, as
// if from one slow writer that used it directly. A job is known by the directory that its writers
// declare, and is independent of the jobs whose directories do not overlap that.
//
// Package fsm appends each change to the namespace's upload queue, in the Raft log entry that
// commits it. The leader of that shard runs an uploader, which has a task for each of the oldest
// changes and records their progress in the same Raft log.
//
// A namespace's backlog is its dirty changes. A log is a value that grows by appends, such as a
// job's metrics file. A stub stands for a value whose bytes only the origin has, and a tombstone
// for a deleted key. Package checkpoint defines pieces, copies and holders.
//
// # Overviews
//
// Each of these files begins with an overview of its protocol:
//
//   - uploader.go: the upload queue, and the steps of one change.
//   - order.go: which changes wait for which, and logs, whose uploads are deferred.
//   - dispatch.go: which changes have tasks.
//   - task.go: late requests, which the origin applies after their sender has given up.
//   - conflict.go: objects that another program has changed.
//   - precedence.go: objects that kvd has written without this cluster.
//   - senders.go: which node sends each part of a large value.
//   - resume.go: continuing a multipart upload after a change of leader.
//   - room.go: the limits on dirty data.
//   - loss.go: changes that have lost their data, and rollback.
//   - rebuild.go: logs that have lost only what the origin already has.
//   - shutdown.go: stopping a node without losing writes.
//   - confirm.go: clean records whose objects another program has changed.
//   - space.go: evicting clean values and pruning their records.
//   - marks.go: making sure that all nodes write to the same origin.
//
// # Invariants
//
// A request is visible if it changes what readers of the origin see: a put, a delete, or the
// completion of a multipart upload.
//
//  1. A task sends a visible request only after the earlier changes of its key, and every change
//     of an overlapping directory that was acknowledged before its own arrived, have left the queue.
//     A large new file arrives, in this sense, when it is opened. Only deletes wait for the logs of
//     other keys. A completion marker thus never appears without its files.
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
//     has recreated the mark in a bucket, having seen it there or found that no live node knows it. A
//     misconfigured node would otherwise upload to the wrong place.
//  8. While a change is known to lack data, no later change of its job sends a visible request,
//     even if the two were concurrent, so that the origin keeps its last complete checkpoint. That
//     knowledge is not stored, so it ends when a holder returns.
//  9. If the cluster saves its state under a lease (see package state), this package sends a
//     request that changes an origin only while that lease is valid. A cluster and its successor
//     therefore never upload at once, although a request that was already under way can arrive
//     late. Creating a namespace writes hidden objects (its mark and probes) without that check.
//  10. Only a lookup that was sent after a key's upload had finished can contradict its record.
//     An earlier answer, or an omission from a listing, would undo an acknowledged write.
package writeback
