// Package state keeps a cluster's namespaces, tokens, catalogs and indexes in a bucket or directory,
// called the state, and keeps two clusters from uploading at once. It leaves out the replicated
// namespaces (meta.IsSavedInState).
//
// A cluster can lose all its disks, as when its hosts are preempted. A successor is a new cluster
// that starts from the same state, and so has the same writable namespaces. The old cluster may
// only be paused or cut off, however. If both uploaded to a namespace's origin (its prefix in a
// bucket), an old checkpoint could overwrite a newer one. The clusters cannot talk to each other,
// so the state decides which one may upload. It also tells the successor which namespaces may have
// lost writes, and which clients must not go on writing (timeline.go).
//
// # The log and the lease
//
// A state is a log of numbered records (store.go) and immutable files (file.go). Only the newest
// record counts. It names a snapshot, lists the dirty namespaces, whose origins may lack
// acknowledged writes, and names the cluster that wrote it, the lease holder. A writer that has
// read record N appends by creating the object N+1, which fails if that exists. All writers are
// thus ordered by the store's atomic create, and a store without one is refused.
//
// A file is either a snapshot of the namespaces, tokens and catalogs, or an index (see package
// catalog). It is stored as a series of objects called segments.
//
// In each cluster, only the leader of the meta group (the Raft group for cluster metadata) appends.
// With a lease duration of L, 15 seconds by default, the steps are:
//
//  1. The leader renews the lease every L/4 (leaderTerm.append). It reads the newest record, checks
//     that it still leads and that the record is its cluster's, and appends. It then regards the
//     lease as valid until 4/5 L after it sent the record.
//  2. A node needs a permit for a namespace before each request that uploads to the origin
//     (Service.AwaitUploadable, enforced by origin.Origin.attemptWrite in origin/write.go),
//     and to acknowledge a write (Service.AwaitWritable, enforced by kv.Service.acknowledge). The
//     leader grants one (leaderTerm.permit) once the newest record lists the namespace as dirty. A
//     permit lasts at most L/8 from when the node sent its request, and never longer than the
//     leader's lease.
//  3. The leader saves a snapshot whenever something has changed, and removes namespaces that are
//     idle and fully uploaded from the dirty list (leaderTerm.saveChanges). A flush that finds the
//     upload queue empty has its namespace removed at once (leaderTerm.markClean). For that, the
//     leader recalls the permits, and waits out those of nodes that do not answer.
//  4. A successor's leader loads the newest snapshot into its own Raft groups (leaderTerm.load).
//     That cluster then serves reads, but refuses writes to origins, while its leader polls the
//     log. It lists writable namespaces anew, because their saved listings lack the later uploads.
//  5. Once that leader has seen the same newest record for all of L, it loads the record again and
//     appends the next one in its own cluster's name (leaderTerm.acquireLease). It need not wait if
//     the record is marked as released, which a cluster does when it stops with nothing dirty. Each
//     dirty namespace is marked with a possible loss, which stays until an operator acknowledges
//     it.
//  6. If the old cluster's leader later reads a record of another cluster, it commits the status
//     "replaced" to its meta group, which is final (leaderTerm.markReplaced).
//
// A cluster that "kvd recover" has built is a successor that has the old upload queues. It goes on
// uploading them only if it takes the lease from the cluster that it was recovered from. Otherwise
// it raises the record's min_upload_generation, which later records keep, and the queued changes
// wait for an operator (see writeback/conflict.go).
//
// # Namespaces that evict
//
// The state has only the settings of a namespace that evicts. To its clients, a successor looks as if
// every value had been evicted, which may happen at any time. Its puts therefore need no permit, and
// its clients are never fenced. Its locks do wait for the lease. No version from the old cluster
// matches a new value, because the successor's logs start at other indexes (meta.InitialIndex).
//
// A client starts a write to such a namespace again in the successor, unless the write was made
// under a lock or the old cluster may have applied it. Repeating a write that was applied could
// bring back a value that has been replaced since.
//
// # Why two clusters never upload at once
//
// Suppose that cluster A sends record 7 at time T, and cluster B takes over by creating record 8.
// That create proves that A has not renewed since, so all of A's permits end by T + 4/5 L. B cannot
// have seen record 7 before T, and has waited for L since, so it starts after T + L. If A renews
// just before B's create, then B's create fails, and B starts to wait again.
//
// Pauses only make a process more cautious. A's deadlines count from before its requests, so a
// reply that is delayed, or that is read after a pause, grants a lease or permit that has already
// ended. B's wait counts from after its first read to before its last one. If A's leader resumes
// after the takeover, its create of record 8 fails. If B has already deleted record 8 as garbage,
// the create succeeds, but the leader lists the log after every create, and finds a higher number
// (store.append).
//
// Clock offsets do not matter, because records carry no timestamps and each process only measures
// durations. Clock rates do matter: the last fifth of L is the margin for them and for requests in
// transit. A deadline also ends by the wall clock, because the monotonic one stops during a
// suspend.
//
// If A cannot reach the state, it cannot renew. Its uploads and its writes stop when its lease ends,
// whether or not B exists, and writes to a namespace that is not dirty stop at once. Clients wait,
// as they do for an origin that is down.
//
// A lease cannot stop a request that has passed its permit check, such as one whose process is
// paused just before it sends. Such a request is conditional on the version of the object that the
// uploader read before that check (see package origin), so it fails while B has left the key in any
// other state. But a key can return to the state that the request expects: if A's "create if
// absent" stalls, and B writes that key and then deletes it, the late create would bring the
// deleted object back. So unless A has released the lease, B deletes nothing until
// Config.RequestLifetime after the takeover (StateRecord.delete_wait_ms). Some risks remain. An
// origin may ignore conditions, or take longer. B may write the very bytes again that a late
// request expects. And a request can still be in flight after a release, if its retry has succeeded
// just before A stopped.
//
// # The cost of an old state
//
// The leader deletes old records and unused files (collect.go). In a versioned bucket, each leaves
// a delete marker that a listing must skip, and the renewals alone leave 23,000 a day. So no
// regular listing starts at the beginning:
//
//   - The log is listed from a few records before one that was recently the newest. The argument
//     above only needs to know whether there is a higher number, which such a listing shows.
//   - A process that knows no recent number starts from hints. These are empty objects that are
//     named after every 200th record, every 40,000th and every 8,000,000th. Each level is listed
//     from the hint of the level above, and so has at most 200 markers to skip. A missing or wrong
//     hint only costs time (store.lastNumber).
//   - A file's name begins with the number of the newest record at the time. Each record says up to
//     which number garbage has been collected, and names the older files that have gone out of use
//     since. A file that a deposed leader writes much later is never deleted.
//
// # If the state is deleted
//
// The cluster that holds the lease has everything that the state had, and writes it again. It
// checks for missing files with each collection (leaderTerm.forgetMissing). It notices missing
// records by their numbers, which the meta group learns from time to time. Since a misconfigured
// leader would see the same, most voters must confirm it, and a directory or bucket that is missing
// altogether is never created: a file system may just not be mounted.
//
// The leader then starts the log again at a higher number, with the same generation, and with all
// writable namespaces dirty (leaderTerm.rewrite). That record does not follow one that the leader
// has read, so its creation proves nothing about other clusters: the deleted records may have been
// those of a successor. The cluster therefore grants no permit until L after it. Of two clusters
// that both write, the one with the lower number finds the higher one in the listing that ends its
// next append. It renews no more, and so its permits end within that wait. Deletes wait for a
// further Config.RequestLifetime, as after a takeover.
//
// # Invariants
//
// test/model/takeover.pml checks the lease, the permits and the dirty list with Spin. It assumes that
// only the leader deletes records.
//
//  1. A file is complete before a record names it, and its name is never used again. A reader thus
//     never sees part of a snapshot, and a delayed write or delete cannot damage a newer file.
//  2. A leader appends only to a record of its own cluster, or takes over from one that is released
//     or that it has itself seen as the newest for all of L. The old permits have ended by then.
//     After it has rewritten the log, it waits for L instead.
//  3. A permit ends before the lease, and is granted only while the newest record lists its
//     namespace as dirty, and names a snapshot that has it. The lease thereby covers every node,
//     although only the leader writes to the state.
//  4. A write is acknowledged only if its node has a permit after the commit. A permit from before
//     the commit would not do, because it could end, and the namespace could leave the dirty list,
//     before the write is in the upload queue.
//  5. A namespace leaves the dirty list only if its upload queue was found empty after all its
//     permits had ended or been given back, and none has been requested since. No acknowledged
//     write is thus overlooked. Only a record with an empty list is released, so no permit is valid
//     when a successor skips the wait.
//  6. A successor has loaded the record that it takes over from, and has marked that record's dirty
//     namespaces with a possible loss. Otherwise a job could resume from an old checkpoint
//     unawares.
//  7. A file is deleted only if it was in a listing taken before the leader appended a record that
//     does not name it. A deposed leader thus cannot delete the files that a later leader writes.
//  8. Until it is replaced, a cluster has one state, which its spec or its meta group names. A
//     server whose --state differs is refused (Config.checkSetting). A state that is added to a
//     running cluster counts from when a leader with that setting has created and recorded it.
//
// # Rejected alternatives
//
// A single lease object that is overwritten would need a conditional overwrite, which directories
// and several object stores lack. An expiry time in the record would need synchronized clocks.
// Recording each write in the state would put the bucket's latency on every write; with the dirty
// list, only the first write after a flush or an idle period waits for it.
//
// Acknowledging writes while the state is unreachable would let a job save during an outage. But
// the state would then look the same whether or not the lost cluster had such writes. A successor
// would have to report a possible loss even after a flush, or miss a real one.
//
// Clusters that run at once cannot share a state. They share a listing through a revision file.
//
// Reconsider the lease if two clusters have to write to one prefix at once.
package state
