// Package revision lets a client create, find and read the revisions of a cache namespace.
//
// A revision is an immutable listing of one prefix of the origin, the bucket or directory that the
// namespace caches. It has the key, size and version of each object, so all processes that read one
// revision see the same dataset. A [Store] opens revisions, and a [Snapshot] is an open revision.
//
// # Terms
//
//   - A revision's ID is derived from its URL and its entries, so listing unchanged data again
//     yields the same ID. A tag is a name that a user has given to a revision.
//   - An index is the sorted file that holds a revision's entries. A position in a Raft log is
//     always called a log index.
//   - The catalog is a replicated value that lists a namespace's stored revisions, tags and jobs. A
//     job is a task that a node runs for a client, such as listing the origin.
//   - The entries under a subdirectory of a revision form a revision too, which lies inside the
//     first. It has its own ID, but needs neither an index nor an entry in the catalog.
//   - The cluster eventually collects, or deletes, the revisions that are not in use. A lease
//     protects a revision that a client is reading.
//   - The head is the part of the catalog that live clients need, which are those that read the
//     origin's current objects instead of a revision. It is also stored under a key of its own, so
//     that it is cheap to read.
//   - A mirror is a node's local copy of the catalog, which may lag.
//
// # Availability
//
// The catalog and the head are normally read from their shard. If the shard has no quorum, the
// client falls back on the nodes' mirrors (outage.go). An open Snapshot needs the catalog again
// only if its index turns out to be damaged or deleted. Indexes are read through the nodes' caches
// like any other data (index.go).
package revision
