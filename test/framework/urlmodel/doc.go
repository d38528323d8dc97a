// Package urlmodel checks that what a user sees at a URL depends only on that URL, the user's rights
// and the data, and not on who came first.
//
// The users are root, a team and its jobs, and others with random grants. They open, list, read,
// write, tag and flush nested URLs in an order that a seed chooses. Meanwhile root creates and
// revokes tokens, and names and drops namespaces. Another program changes objects in the bucket, and
// jobs move between the cluster, a local cache and the plain bucket. Nobody tells the cluster about
// that. Only a key with a dirty change is left alone, so no upload may meet a conflict. At times the
// bucket is slow or fails, which may delay a result but not change it.
//
// Each result is compared with a model: a map of objects and a list of tags. A session in the
// cluster must see every write that the cluster has acknowledged to anyone, uploaded or not. A read
// may differ from the map in only these ways:
//
//   - A session without the cluster may miss a change in the cluster until that is flushed, or a new
//     revision in the cluster includes it.
//   - A session may miss what has reached the bucket by another way since it opened, for at most its
//     maximum age. If it is writable, only its listings may.
//   - A revision may lose the bytes of an object that was replaced, because the bucket has no versioning.
//
// A call may fail only for a reason that the model predicts, so a cluster cannot pass by refusing
// everything. In particular, a live read with a valid token never fails. Apart from a user's rights
// and a call's own conditions, all such reasons concern boundaries (boundaries.go).
//
// No listing, tag or error may reveal anything outside a user's grants, and only root's errors may
// mention a namespace that has no name.
//
// TestURLModel in internal/sdk/object runs the model in virtual time. The test of the same name in
// test/mount runs it through mounts, Python and kvctl.
package urlmodel
