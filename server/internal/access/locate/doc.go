// Package locate finds the namespace through which a client reads or writes a URL, so that users
// can name data by its URL in a bucket without creating a namespace first.
//
// A cache namespace caches the objects under one URL, its origin. The root of a client's URL is the origin of the
// namespace that serves it. That is the boundary that contains the URL (see package meta), and otherwise its
// bucket. The caller's rights decide only whether it may use that namespace. All clients of a URL thus share a cache
// and an upload queue, and see each other's writes at once.
//
// No namespace can span several buckets, or contain the cluster's state. If a boundary or a bucket does, the root
// is the widest directory in it that does not (Finder.defaultRoot).
//
// A node resolves a URL when a client opens its first session, and creates the root's namespace if
// necessary. Only that needs a quorum. If a new boundary later gives the URL another root, the nodes treat the
// client as if its namespace had been dropped.
//
// A URL is the origin of at most one namespace. When all ranks of a job race to create it on different
// nodes, one succeeds and the others find its result.
package locate
