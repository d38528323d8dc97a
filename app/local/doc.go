// Package local serves URLs on a host that has no cluster. It is what mounts, the Python agent and kvctl link.
// Package node has the server's side, which only kvd links.
//
// # The local cache
//
// All reads of a user go through one process, "kvd cache", which is a cluster of one node. Nobody administers it:
//
//  1. [Open] connects to the control socket in the cache's directory. If nothing listens there, it takes the
//     directory's lock, creates the socket, and passes both to a new process.
//  2. It sends a [Request] with the [Store] that it needs, and keeps that connection open. The process exits once it
//     has had no such connection for a while.
//  3. Its client then connects to the node's own socket, and repeats these steps whenever it reconnects. So any
//     user of a cache that was killed restarts it, and finds its data on disk.
//
// If the directory has been deleted, the new process has another cluster ID. [Handle.Lost] reports that, and the
// caller opens the URL again.
//
// # Credentials
//
// The process has no credentials of its own. It has one store for each URL scheme, and the first client to use a
// scheme supplies that store's variables and the text of its files, which are kept only in memory. The SDK reads
// those copies, so it does not notice if the user writes another role to a file. The directory records a digest of
// them, the store's identity, for as long as it has data of that scheme. A client with another identity is refused,
// and moves on to a second cache in the next directory. The providers' SDKs read the environment of the whole
// process, so one process cannot keep two identities of a provider apart. It can serve different providers, because
// their variables have different names.
//
// The files are read again only if the provider reports the credentials as expired or unknown, since the cache's users
// could not continue otherwise. Nothing tells renewed keys from those of another role, so the cache first records that
// it admits no new client of that scheme. It does the same when a file changes that an SDK insists on reading itself,
// such as the Azure CLI's.
//
// # Writes
//
// The client of a writable URL writes straight to the origin, from its own process, so that no other job's scheduler
// can interrupt it. See [Direct]. It then calls [Location.Invalidate], so that the cache's running clients ask the
// origin about that key again. Package invalidation has the protocol.
//
// # Invariants
//
//  1. A node's directory is accessible only to its user, which is all that protects its sockets. It is checked and
//     then used through a descriptor, so whoever can rename or recreate a directory in /var/tmp gains nothing.
//  2. Only the holder of a directory's lock changes or removes it.
//  3. Names include the host's, so no directory is used from two hosts. A shared file system's locks may not
//     exclude other hosts.
package local
