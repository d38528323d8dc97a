// Package catalog stores the replicated state of cache namespaces, which is the record of what
// their origins contain.
//
// The ranks of a training job must agree on which objects make up their dataset, even while the
// bucket changes. Datasets have up to billions of objects, so that agreement must not cost a Raft
// entry per object. As in Iceberg and lakeFS, the bulk of the data is therefore immutable, and only
// a small root changes.
//
// # Terms
//
//   - A listing is the result of enumerating one prefix of the origin. The first listing of a
//     prefix happens on demand, and a refresh repeats it.
//   - An index is the sorted, immutable file of a listing's entries (see package index). It is
//     stored as an ordinary chunked value, so replication and backups need nothing special.
//     Clients read it through the caches of all nodes (see indexes.go in package readthrough).
//   - A part pairs a prefix with an index. Of several parts, the one with the longest matching prefix
//     answers for a key. Refreshing one directory of a large dataset therefore writes only that
//     directory's index.
//   - A revision is what some parts have under one prefix. Its ID is a hash of its URL and its
//     entries. It contains a revision of each longer prefix, which needs no record (Reader.Narrow).
//   - Each listed prefix has one current revision. The head has the parts of them all, which is all
//     that an ordinary read needs.
//   - A tag is a permanent name for a revision, and belongs to a URL. A lease keeps a revision for
//     some hours while a program reads it.
//   - The catalog is a single value that holds a namespace's head, revisions, tags, leases and
//     jobs.
//
// # Changing a catalog
//
// Any node can change a catalog with Store.Update, which reads the value linearizably, applies a
// function and writes the result by compare-and-swap. The log of one shard thus orders all changes,
// and the state machine knows nothing about tags or jobs. The same log entry also stores the head
// under a key of its own, so that clients need not read the whole catalog.
//
// A new revision comes about in these steps, which package revision drives:
//
//  1. An update records a job with a random attempt ID. That is also the ID of the job's index.
//  2. The job lists the origin into a local file.
//  3. Catalog.Overlay combines the new listing with the parts of the head.
//  4. Store.PutIndex stores the index.
//  5. One update makes the new revision current (Catalog.Publish), removes old revisions
//     (Catalog.Collect) and ends the job. If it conflicts with another update, the job resumes at
//     step 3.
//  6. Store.Sweep later deletes the indexes that the catalog no longer refers to.
//
// Suppose that the job's node crashes after step 4. Readers still see the old revision, all of it.
// The job remains in the catalog and protects its index, until another node takes it over under a
// new attempt ID. Nothing refers to the first index any more, so the next sweep deletes it.
//
// Every node also keeps a mirror of all catalogs. The overview in mirror.go explains how that lets
// clients read without a quorum.
//
// # Invariants
//
//  1. A running job (or a restore) refers to an index before the index is written, and a revision
//     refers to it by the time the job ends. So if a sweep finds an index, and a later linearizable
//     read of the catalog finds no reference to it, the index is garbage. This rule needs no clock.
//  2. The entries of a revision never change, and its parts are replaced only by equivalent ones.
//     Ranks that have the same revision ID therefore see the same dataset, and may cache it
//     forever.
//  3. Current revisions, tagged revisions and those with unexpired leases are never collected,
//     because programs may be reading them.
//
// The rejected alternative is a replicated record per object. A refresh would then not be atomic,
// so ranks could disagree, and every listing by a client would have to ask every shard.
package catalog
