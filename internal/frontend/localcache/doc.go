// Package localcache serves URLs on a host that has no cluster. Mounts, the Python agent, kvctl and
// package client/local link it. Package node has the server's side, which only kvd links.
//
// # The local cache
//
// All reads of a user go through one process, "kvd cache", which is a cluster of one node. A URL can name other objects
// at another endpoint, so each [Store.Service] has its own. Nobody administers them:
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
// The cache is in /var/tmp by default, because home directories are often small and shared. A
// user's caches divide their budgets by looking at each other's directories. The names of those
// directories omit the host's name, which changes with each container. The settings are environment
// variables, because flags would suggest that each mount has its own.
//
// # Credentials
//
// What is cached belongs to the user, so hits need no credentials, and the process has none. It makes each request to
// an origin on behalf of the client that caused it:
//
//  1. The client resolves its endpoint, proxy and CAs, and registers them under a random ID. Its requests to the node
//     carry that ID, for which the node has an origin.Requester.
//  2. On a miss, the cache sends a [CredentialsRequest] on that client's control connection. The client runs the
//     provider's SDK, so files, variables and programs such as a credential_process are its own.
//  3. The cache keeps the answer in memory until it expires or is rejected. It signs and sends the requests itself, and
//     receives the data straight into shared memory.
//
// Clients that miss the same chunk share one request. Suppose that the first is suspended just as its keys expire. Its
// request then waits in step 2, and after a second another client makes its own. That one does so at once if the first
// is denied or ends.
//
// # Writes
//
// The client of a writable URL writes straight to the origin, from its own process, so that no other job's scheduler
// can interrupt it. See [DirectBackend]. It then calls invalidate, so that the cache's running clients ask the
// origin about that key again. Package invalidation has the protocol.
//
// # Computed values
//
// A client that names a namespace instead of a URL registers with the cache of the [ValuesService], which creates a
// namespace that evicts. The client then uses that namespace as it would in a cluster. The cache shares the budgets of
// memory and disk with the others, and the node's evictor keeps the values within its share.
//
// # Invariants
//
//  1. A node's directory is accessible only to its user, which is all that protects its sockets. It is checked and
//     then used through a descriptor, so whoever can rename or recreate a directory in /var/tmp gains nothing.
//  2. Only the holder of a directory's lock changes or removes it.
//  3. No directory is used from two hosts. See hosts.go.
//  4. No build changes the data of a build that could not read it afterward. See generations.go.
//
// # Rejected alternatives
//
// A cache for each URL would multiply the budget. A cache for each identity would protect nothing
// from the user who owns all the files. One cache for the whole host would hold all users'
// credentials. Reconsider this if users run more caches than their memory allows.
//
// If the client fetched the data or signed the requests, each miss would cost another copy or
// another round trip.
package localcache
