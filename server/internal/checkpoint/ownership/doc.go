// Package ownership lets clients write to a part of a cache namespace without affecting the readers of the
// rest, and keeps namespaces with overlapping origins from writing the same objects.
//
// # Written directories
//
// A written key has a replicated record, which a reader must consult before the origin's listing. That needs a
// quorum. So the head of the namespace's catalog, which readers fetch anyway, names the written directories,
// and readers consult records only there. The leader of the upload queue adds a directory before it proposes the
// first write in it ([Service.Admit]).
//
// Nested grants need two namespaces over the same objects, because a client can read all the memory of its
// namespace. The readers of one cannot see the records of the other. The leader therefore also adds the directory
// to the heads of the overlapping namespaces, as an external directory. Their readers ask the origin there, and
// so see a write as soon as it has been uploaded.
//
// A directory leaves both sets after its last record has been removed (trim.go).
//
// # Ownership
//
// Two upload queues could not order their changes of one object, so only the namespace that owns a key may
// write it. The meta group records the owned prefixes. A namespace acquires a directory when a client opens it for
// writing ([Service.Acquire]) or changes a key in it, except for what narrower namespaces own inside. It keeps the
// directory until another namespace asks for a part of it. The leader of the owner's queue then takes these steps
// ([Service.Release]):
//
//  1. It records in the meta group that the release has begun. From then on, a client that opens or writes
//     the prefix acquires it again, which cancels the release.
//  2. It waits for the writes and locks that it had already admitted.
//  3. It refuses if the prefix has a writer on any node, a dirty change, an unacknowledged loss, or a lock or
//     reservation whose lease has not expired. It revokes expired leases, which fences their clients' writes.
//     A writer does not count if it has opened a directory above the namespace that asks, or a team's mount
//     would keep all of the team's jobs from starting.
//  4. It makes the written directories under the prefix external, and removes their records, which would
//     otherwise hide the next owner's writes.
//  5. It finishes the release in the meta group, unless that was canceled.
//
// Suppose that a writer is cut off from all nodes, and that another namespace takes its prefix. Nothing is lost,
// because the prefix had no dirty change. The writer's next change tries to acquire its directory again, and is
// refused while the new owner uses that.
//
// # Invariants
//
//  1. A key with a record lies in a written directory.
//  2. No two namespaces own the same object.
//  3. A namespace owns the keys of its dirty changes, so a flush need only ask the owners under its URL.
//  4. A namespace owns the keys that its clients have locked or reserved ([Service.AdmitLocks]), so a file lock
//     excludes the clients of other namespaces too.
package ownership
