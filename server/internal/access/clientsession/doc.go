// Package clientsession grants clients direct read access to a node's memory, and takes it away again.
//
// Clients read values with one-sided reads: an RDMA device or a shared memory mapping serves them
// without the node's CPU. The node cannot check a token for each read, so it has to control who has
// a connection, and which memory that connection reaches.
//
// A session controls who has a connection. It is a gRPC stream that is bound to one namespace and
// one token, and connections are handed out only within one. A protection domain controls what a
// connection reaches. As in RDMA verbs, it is a set of registered memory regions and of the
// connections that may read them. The [Exporter] keeps one domain for each namespace and transport.
// It contains that namespace's regions of the arena (the node's memory for values) and the control
// table, in which readers check that a replica may serve them.
//
// # The life of a session
//
//  1. [Manager.OpenSession] authorizes the caller, and sends a random session ID. Later requests
//     must present that ID together with the same token.
//  2. [Manager.Connect] performs a transport's handshake in the namespace's domain, which is
//     created on first use, and attaches the new connection to the session.
//  3. [Manager.Regions] returns the addresses and access keys of the domain's regions. If the
//     one that the client needs is still being registered, it waits for that.
//  4. The client reads. Meanwhile the stream tells it when leaders, replicas or members change (see
//     [Topology]), and the arena adds and removes regions ([Exporter.AddRegion],
//     [Exporter.RemoveRegion]).
//  5. The stream ends because the client has left, its token is no longer valid, the namespace was
//     dropped or the node stops. The node then closes the session's connections
//     (sessionTable.close).
//
// [Manager.RotateKeys] ends all of a namespace's sessions and closes its domains, so that clients
// that reconnect get new access keys.
//
// For example, an operator revokes the token of a client that has stopped reading its stream, so
// that the stream's handler is blocked in Send. The revocation cancels the stream's context, and a
// separate goroutine closes the connections (Manager.serve). The client still knows the access
// keys, but has no connection on which to use them. The node that serves the revocation waits for
// that ([Manager.AwaitToken]), and the others follow when they apply it.
//
// Shared memory is the exception: a node cannot take back a mapping that a process already has. It
// can only warn about processes that still map the memory of an earlier run ([WatchStaleMappings]).
//
// # The member list
//
// Every client needs the list of members, and has a session with each node that it reads. A session
// therefore announces only the list's version, at most once a second, and the client fetches the
// list from one node. In a larger cluster, a cache node also waits longer between two lists.
//
// Sending only the changes would make every node keep a history. If only a few sessions carried the
// list, a client would fall behind with those few nodes. Reconsider this for thousands of hosts, or
// for members that change all the time.
//
// # Invariants
//
//   - When a session ends for any reason, the node closes its connections, even if the client has
//     stopped reading the stream. Otherwise a client could keep its access by not cooperating.
//   - A protection domain contains only the control table and the regions of one namespace. A
//     client that guesses another namespace's addresses and keys therefore still cannot read them.
//   - Memory is freed only after all its registrations are gone, including those in progress and
//     those in a domain that is closing. Otherwise a connection could read whatever is put there
//     next.
//   - A connection never sees two regions under one ID (domain.closeStaleEndpoints). It would apply
//     the old region's length and access key to addresses in the new one, and a device may have
//     given that key to a third region.
//
// # Rejected alternatives
//
// One domain for the whole node would protect namespaces only by 32-bit access keys, which can be
// guessed. One domain for each session would register and pin the same memory once per client,
// which is slow and exhausts the device's resources.
package clientsession
