// Package cleanup removes what finished jobs have left in a cluster, and evicts URLs on request (evict.go).
//
// The meta group's leader asks all live nodes what their clients have opened. A namespace or directory is idle
// once no report has named it for Config.IdleTime. The leader keeps these times in memory, so a new one waits
// anew. They decide only when to try: no acknowledged change depends on them.
//
// # Trimming
//
// In every cache namespace, the leader of the upload queue removes the clean records outside the directories of
// writers, and then the written directories that have no record left (Service.Trim).
//
// # Collecting
//
// A namespace is implicit if it has nothing but what opening its URL creates. Collecting drops an idle, implicit
// namespace, after which the nodes free its resources as after an operator's drop. Its writes, its catalog and its
// record are in three Raft groups, and its sessions in none, so each step makes one kind of use go through the meta
// group, which then decides (Service.collect):
//
//  1. The namespace releases all keys (see package ownership), which fails if it has a dirty change or an
//     unacknowledged loss. A later write must acquire its directory.
//  2. The meta group records a random collection ID.
//  3. Each live node, once it knows that ID, reports that it has no session. A later session cancels the
//     collection.
//  4. The catalog records the ID too, unless it is in use. A later tag, lease or job cancels the collection.
//  5. The meta group drops the namespace if it still has that ID, is implicit, and owns no key.
//
// A leader that fails between two steps leaves nothing to undo.
//
// Suppose that a job opens the URL after step 3. If its cancellation is committed before step 5, the namespace
// stays. Otherwise the client tries again, and so creates a new one. A client that was cut off throughout has the ID
// of the old namespace, which is never reused. It is fenced, and opens its URL again in order to read.
//
// # Rejected alternatives
//
// A dropped namespace's memory is not reused, because a former tenant may still map it. A client that has outlasted
// its namespace may not write in the new one, where it would miss the losses that were reported meanwhile. Nor is it
// told of the drop, since anyone could then watch the namespaces of others.
//
// Evicting chunk by chunk would make the disk tier store names, and rewrite each file that has such a chunk.
// Reconsider that if objects must be erased so often that caches stay cold.
package cleanup
