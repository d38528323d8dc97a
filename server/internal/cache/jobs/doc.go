// Package jobs runs the jobs of cache namespaces, and serves the requests that read or change a
// catalog. Package catalog defines catalogs, revisions, listings and indexes.
//
// A job works on one prefix of a namespace's origin. There are four kinds:
//
//   - A listing lists the prefix, and adds the result as a revision (list.go).
//   - A warm-up has the owners of a revision's chunks load them from the origin (warm.go).
//   - A measurement counts how much of a revision is cached.
//   - A job of the kind find adds the revision with a given ID (find.go).
//
// A job can take hours, and a thousand ranks may request the same one at once. It must therefore
// run only once for all of them, and outlive both its client and its node. Jobs are coordinated in
// the catalog. Only the requests for a listing are combined before they get there (share.go).
//
// # The life of a job
//
//  1. A client calls RunJob on any node. Service.start joins an equivalent job if one is running.
//     Otherwise it records a new job in the catalog, with an order, which is its position among the
//     namespace's jobs, and a random attempt ID, which serves as a fencing token.
//  2. The same node runs the job (Service.launch). One attempt on one node is called a run.
//  3. Every second, the node writes a heartbeat and the run's progress to the catalog
//     (Service.sendHeartbeats). It stops the run if the job was canceled or has another attempt ID.
//  4. A listing job enumerates large subdirectories in parallel (walk.go), and sorts the entries in
//     a scratch file. Service.publish then stores the index, unless nothing has changed.
//  5. Service.finish applies the job's effect and records its outcome, in a single update.
//  6. The nodes on which clients wait poll the catalog, and report the progress and the outcome
//     (Service.await).
//
// The leader of the catalog's shard supervises the jobs (supervisor.go). If it sees no new
// heartbeat of a job for ten seconds, it assigns the job to itself under a new attempt ID, and
// starts again from the beginning. It also collects old revisions.
//
// Suppose that node A is paused for a minute in the middle of a listing. The leader takes the job
// over and finishes it. A then wakes up and tries to publish its own result, but step 5 finds that
// the job no longer runs under A's attempt ID, and changes nothing. If A has stored an index, a
// sweep deletes it. Mistaking a slow node for a dead one thus only wastes work.
//
// Running all jobs on the leader was rejected. It would make heartbeats unnecessary, but every
// change of leader would restart the jobs, and Raft leaders move for many harmless reasons.
//
// A listing does not divide its prefix into ranges of keys, because that would lose keys in an
// object store that does not list in order. A prefix without objects gets no revision.
//
// A part of a revision's ID tells which prefix the revision covers. A job of the kind find copies
// that prefix's entries from another namespace, or else lists the prefix and compares the result
// with the ID.
//
// In the local cache, a job has the credentials of its origin.Requester. No other requester joins it,
// and it stops when that one is removed. After a restart, it resumes when its client repeats the
// request. The leader has no credentials with which to take a job over, so it deletes the job instead.
//
// This package also serves tags (tags.go), and catalogs to clients that find no quorum (mirror.go). The
// overview of that protocol is in package catalog, in mirror.go.
//
// # Invariants
//
//  1. A client gets a listing that began after it asked, so what others have listed never decides
//     what it sees. The exception is an origin that cannot change, such as a commit, which is listed
//     once and as a whole.
//  2. A job takes effect in the update that ends it. That update first checks that the job is still
//     running under the node's attempt ID, so a node that has been replaced publishes nothing.
//  3. A listing is shared only by requests for the same prefix, and never restarts because of another.
//  4. All pages of a listing come from one snapshot if the origin has any, as a repository has
//     commits. Otherwise a revision could mix the files of two.
package jobs
