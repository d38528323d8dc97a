// Package locate finds the namespace through which a client reads or writes a URL, so that users
// can name data by its URL in a bucket without creating a namespace first.
//
// A cache namespace caches the objects under one URL, its origin. A client can read all of its
// namespace's memory, so it needs one that lies within its rights. Where that begins, the root of the
// client's URL, follows from the configuration, and not from who has opened what before:
//
//   - For a caller with a grant on a URL, it is the widest URL at which it has the same rights. All of a
//     team's clients thus share a namespace, and see each other's writes at once.
//   - For an operator, it is the narrowest URL that anyone was granted, so that a warm-up fills the
//     cache that jobs will read. Without one, it is the bucket or store (Finder.defaultRoot).
//   - A narrower namespace that an operator has configured takes precedence, if the caller may use it.
//   - A namespace that owns the URL for writing (see package ownership) comes first, if the caller has the
//     same rights in all of it, because only it has the writes that are not uploaded yet. A wider token thus
//     joins a job, instead of competing with it.
//
// A node resolves a URL when a client opens its first session, and creates the root's namespace if
// necessary. Only that needs a quorum. The client stays in its namespace, so a change of the
// configuration cannot split a job.
//
// A URL is the origin of at most one namespace. When all ranks of a job race to create it on different
// nodes, one succeeds and the others find its result.
package locate
