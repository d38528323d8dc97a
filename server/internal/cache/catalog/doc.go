// Package catalog stores the replicated state of cache namespaces, which is the record of what
// their origins contained when they were listed.
//
// The ranks of a training job must agree on which objects make up their dataset, even while the
// bucket changes. Datasets have up to billions of objects, so that agreement must not cost a Raft
// entry per object. As in Iceberg and lakeFS, the bulk of the data is therefore immutable, and only
// a small root changes.
//
// # Terms
//
//   - A listing is the result of enumerating one prefix of the origin.
//   - An index is the sorted, immutable file of a listing's entries (see package index). It is
//     stored as an ordinary chunked value, so replication and backups need nothing special.
//     Clients read it through the caches of all nodes (see indexes.go in package readthrough).
//   - A revision is what one index has under one prefix. Its ID is a hash of its URL and its
//     entries. It contains a revision of each longer prefix, which needs no record (Reader.Narrow).
//     No revision is the current one: a reader names one, or has the origin listed again.
//   - The head is the little that live reads need, such as the directories that clients write to.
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
// A new revision comes about in these steps, which package jobs drives:
//
//  1. An update records a job with a random attempt ID. That is also the ID of the job's index.
//  2. The job lists the origin into a local file.
//  3. Store.PutIndex stores the index, unless the catalog has the same revision with an intact one.
//  4. One update adds the revision (Catalog.Add), removes old ones (Catalog.Collect) and ends the
//     job. If it conflicts with another update, the job resumes at step 3.
//  5. Store.Sweep later deletes the indexes that the catalog no longer refers to.
//
// Suppose that the job's node crashes after step 3. No reader can see the new revision yet.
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
//  2. The entries of a revision never change, and its index is replaced only by an equivalent one.
//     Ranks that have the same revision ID therefore see the same dataset, and may cache it
//     forever.
//  3. Tagged revisions are never collected. The others have limited space of their own, so readers
//     cannot fill the catalog (collect.go).
//
// The rejected alternative is a replicated record per object. A revision would then not be atomic,
// so ranks could disagree, and every listing by a client would have to ask every shard.
package catalog
