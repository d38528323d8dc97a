// Package ownership decides which namespace may write to each directory of a bucket, and tells
// readers which directories have been written. A job can thus write checkpoints without slowing the
// readers of a dataset in the same bucket, and no object is ever in two upload queues.
//
// # Terms
//
//   - A boundary is a URL that has a namespace of its own, because a token grants rights on it or
//     an operator has created a namespace for it. A bucket's default namespace serves all URLs
//     outside the boundaries. The namespace of a boundary is said to override the default
//     namespace.
//   - A client is above a boundary if its URL contains the boundary. For example, a client of
//     s3://b/ is above the boundary s3://b/team/.
//   - A record is the replicated entry of a key that was written or deleted through the cluster.
//     Such a change is dirty until it has been uploaded to the origin, which is the bucket or
//     directory that the namespace caches.
//   - The leader is the node that leads the Raft group with the namespace's upload queue. The meta
//     group is another Raft group, which stores the namespaces and what each of them owns.
//   - The catalog is a replicated value with a namespace's revisions and tags. Its head is the
//     small part that clients read before they look up a key. Each node has a mirror of all
//     catalogs, which may lag.
//   - A mark is a hidden object in the origin, by which nodes verify that they all upload to the
//     same place. Package writeback describes marks, uploads and losses.
//
// # Written directories
//
// A key's record can be newer than the origin's object, so a reader must look for a record first.
// Reading records needs a quorum, however, and the readers of a dataset should not depend on one.
// The head therefore lists the written directories, and readers look for records only in those. The
// leader adds a directory to the list before it proposes the first write in that directory
// ([Service.Admit]).
//
// A client whose URL lies above a boundary uses the default namespace, and cannot see the records
// of the boundary's namespace. The leader therefore also adds the directory to the head of the
// default namespace, as an external directory. Before a client reads in an external directory, it
// waits until the other namespace has uploaded its changes, and then reads from the origin.
//
// A directory ceases to be written and external after its last record has been removed (trim.go).
// The meta group still remembers that it has been written (history.go).
//
// That memory errs toward "written". If over a hundred directories beside each other are written
// within an hour, the list replaces them with their parent's whole tree, which the meta group then
// remembers for good. In a cluster without a state, "kvctl flush" then also succeeds for a mistyped
// URL in that tree.
//
// Each lookup of a growing log in an external directory uploads the log again, which removes the
// version that a client has open. A client therefore loads such a file into the cache when it opens
// the file. It does so only up to 64 MiB, so a larger log can become stale while it is open.
//
// # Ownership
//
// A namespace writes only the keys that it owns. It acquires a directory when a client opens the
// directory for writing ([Service.Acquire]) or changes a key in it, but it never acquires keys
// inside another namespace's boundary. It releases a directory for two reasons: an operator is
// adding a boundary there ([Service.ReleaseDir]), or the whole namespace is idle and about to be
// dropped. The leader then takes these steps ([Service.Release]):
//
//  1. It records in the meta group that the release has begun. From then on, a client that opens or
//     writes the directory acquires it again, which cancels the release.
//  2. It waits for the writes and locks that it had already admitted.
//  3. It refuses the release if a client of any node has opened a URL in or above the directory for
//     writing. It also refuses if the directory has a dirty change, a loss of writes that nobody
//     has acknowledged, or a lock or key reservation whose lease has not expired. It revokes the
//     expired leases, so that writes under those locks are rejected from then on.
//  4. It removes the directory's records, which would otherwise hide the next owner's writes.
//  5. It finishes the release in the meta group, unless a client has canceled the release
//     meanwhile.
//
// The meta group accepts the boundary only if the directory is still released. A failure at any
// step thus leaves nothing to undo: either the boundary exists, or the next writer acquires the
// directory again.
//
// Suppose that a writer is cut off from all nodes while an operator grants its directory to a team.
// Nothing is lost, because the directory had no dirty change. When the writer returns, its changes
// are refused.
//
// An operator may also drop a namespace that has idle writers ([Service.DropNamespace]). The leader
// takes steps 1 and 2 for all keys and checks that none is dirty. The meta group then drops the
// namespace, unless the release was canceled.
//
// # Invariants
//
//  1. A key with a record lies in a written directory. If a client of a default namespace is above
//     that directory, the directory is also external in the default namespace. No reader can
//     therefore miss an acknowledged write.
//  2. No two namespaces own the same object.
//  3. A namespace owns the keys of its dirty changes, so a flush need only ask the namespaces that
//     own keys under its URL.
//  4. A namespace owns the keys that its clients have locked or reserved ([Service.AdmitLocks]), so
//     a new boundary cannot give a file lock a second holder.
package ownership
