// Package urlmodel checks that what a user sees at a URL depends only on that URL, the user's rights
// and the data, and not on who came first.
//
// A seed chooses users with equal, nested and separate grants. They open, list, read, write, tag and
// flush nested URLs, one step at a time, while grants are added and revoked and time passes. Another
// program adds, replaces and deletes objects in the bucket, and jobs move between the cluster, a
// local cache and the plain bucket. Nobody tells the cluster about that. Only a key with a dirty
// change is left alone, so no upload may meet a conflict. At times the bucket is slow or fails, which
// may delay a result but not change it.
//
// Each result is compared with a model: a map of objects and a list of tags, which knows no
// namespaces. Users with grants on the same URL are a team. A session that may share the cache of a
// narrower grant, as an operator's or one in a job's directory does, is a team of its own.
// The model allows only these differences from one map:
//
//   - A change in the cluster may be missed by other teams, and by sessions without the cluster, until
//     it is flushed or a new revision in the cluster includes it.
//   - A session may miss what has reached the bucket by another way since it opened, for at most its
//     maximum age. If it is writable, only its listings may.
//   - A writer may be refused where another team writes, but only as the rule for nested grants says
//     (grants.go). A flush may fail there too.
//   - A session whose token has lapsed until its cache was collected is fenced, but reads again.
//   - A revision may lose the bytes of an object that was replaced, because the bucket has no versioning.
//
// No listing, tag or error may reveal anything outside a user's grant, and no error may mention a
// namespace.
//
// TestURLModel in package server runs the model in virtual time. The test of the same name in
// test/mount runs it through mounts, Python and kvctl.
package urlmodel
