// Package ownership lets clients write to a part of a cache namespace without affecting the readers of the
// rest, and keeps a bucket's default namespace from writing inside a boundary. Package meta defines those terms.
//
// # Written directories
//
// A written key has a replicated record, which a reader must consult before the origin's listing. That needs a
// quorum. So the head of the namespace's catalog, which readers fetch anyway, names the written directories,
// and readers consult records only there. The leader of the upload queue adds a directory before it proposes the
// first write in it ([Service.Admit]).
//
// A client whose URL lies above a boundary uses the default namespace, and cannot see the records of the
// boundary's namespace. The leader therefore also adds the directory to the head of the default namespace, as an
// external directory. Before a client reads there, it waits for the uploads of the other namespace, and then it
// asks the origin.
//
// A directory leaves both sets after its last record has been removed (trim.go).
//
// # Ownership
//
// A namespace writes only the keys that it owns, as the meta group records. It acquires a directory when a client
// opens that for writing ([Service.Acquire]) or changes a key in it, but never what lies inside another namespace's
// boundary. It releases a directory for two reasons: an operator is adding a boundary there ([Service.ReleaseDir]),
// or the whole namespace is idle and about to be dropped. The leader of its queue then takes these steps
// ([Service.Release]):
//
//  1. It records in the meta group that the release has begun. From then on, a client that opens or writes
//     the directory acquires it again, which cancels the release.
//  2. It waits for the writes and locks that it had already admitted.
//  3. It refuses if any node has a writer in or above the directory, or if that has a dirty change, an
//     unacknowledged loss, or a lock or reservation whose lease has not expired. It revokes expired leases, which
//     fences their clients' writes.
//  4. It removes the directory's records, which would otherwise hide the next owner's writes.
//  5. It finishes the release in the meta group, unless that was canceled.
//
// The meta group accepts the boundary only if the directory is still released. A failure at any step thus leaves
// nothing to undo: either the boundary exists, or the next writer acquires the directory again.
//
// Suppose that a writer is cut off from all nodes while an operator grants its directory to a team. Nothing is lost,
// because the directory had no dirty change. When the writer returns, its changes are refused.
//
// An operator may also drop a namespace that has idle writers ([Service.DropNamespace]). The leader takes steps 1 and 2
// for all keys and checks that none is dirty. The meta group then drops the namespace, unless the release was canceled.
//
// # Invariants
//
//  1. A key with a record lies in a written directory, which is external in any default namespace that has a client
//     above it.
//  2. No two namespaces own the same object.
//  3. A namespace owns the keys of its dirty changes, so a flush need only ask the owners under its URL.
//  4. A namespace owns the keys that its clients have locked or reserved ([Service.AdmitLocks]), so a new boundary
//     cannot give a file lock a second holder.
package ownership
