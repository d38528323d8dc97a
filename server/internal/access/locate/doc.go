// Package locate finds the namespace through which a client reads or writes a URL, so that users
// can name data by its URL in a bucket without creating a namespace first.
//
// A cache namespace caches the objects under one URL, its origin. A writable one also accepts
// writes, and uploads them later. Until then only that namespace shows them, so a job that reached
// the same objects in another way could resume from an old checkpoint.
//
// A node resolves a URL when a client opens its first session. That needs no quorum unless a
// namespace has to be created. [Finder.Find] takes these steps:
//
//  1. If the URL leads through symbolic links, choose between it and its target
//     (Finder.resolveLinks).
//  2. Of the namespaces that contain the URL and that the caller may use, choose the writable one,
//     or else the narrowest (request.choose).
//  3. If there is none, create one: at the URL for an operator, and at the URL of its grant for any
//     other caller (Finder.create).
//
// The client stays in that namespace, so a narrower one that is created later cannot split a job.
//
// A read-only namespace can overlap a writable one, as when checkpoints are saved beside a dataset.
// Every session of the former is told which of its keys the latter covers ([WritableParts]), when it
// opens and whenever a namespace is created. The client then refuses to look up or list those keys,
// except in a revision that its caller has chosen. The notice takes one message from the moment that
// the session's node learns of the new namespace, whose first write needs several. A node that is cut
// off from the meta group sends it late, but its clients usually have sessions with other nodes too.
//
// # Invariants
//
//   - Writable namespaces never overlap. Otherwise two clients could disagree about the latest
//     version of an object.
//   - A URL is the origin of at most one read-only and one writable namespace. When all ranks of a
//     job race to create one on different nodes, one succeeds and the others find its result.
//
// Overlap is checked twice when a writable namespace is created. [Overlaps] compares the origins'
// URLs, in the order of the meta group's log, which settles races. URLs do not reveal links or a
// bucket's other name, so a node also writes a hidden object through one origin and looks for it
// through the other. Two creations at the same moment can still overlap if they use different names
// for one place.
package locate
