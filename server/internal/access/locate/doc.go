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
//  2. If a writable namespace covers the URL, use that one. If the URL contains a writable
//     namespace, refuse it (Finder.findCovering).
//  3. Otherwise, unless the client wants to write, use the narrowest read-only namespace that
//     covers the URL, preferring those that the caller may use.
//  4. If there is none and the caller is an operator, create one (Finder.create).
//
// The client stays in that namespace, so a narrower one that is created later cannot split a job.
// If a writable namespace is later created inside it, the client does not see that namespace's
// pending writes. It gets a warning instead of an error ([Finder.Bypassed]), because the revision
// that it reads is as valid as before.
//
// # Invariants
//
//   - Writable namespaces never overlap, and a URL that is resolved lies either inside one or
//     outside all of them. Otherwise two clients could disagree about the latest version of an
//     object.
//   - The name of a created namespace depends only on its URL and on whether it is writable. When
//     all ranks of a job race to create it on different nodes, one succeeds and the others find its
//     result.
//
// Overlap is checked twice when a writable namespace is created. [Overlaps] compares the origins'
// names, in the order of the meta group's log, which settles races. Names do not reveal links or a
// bucket's other name, so a node also writes a hidden object through one origin and looks for it
// through the other. Two creations at the same moment can still overlap if they use different names
// for one place.
package locate
