// Package membership establishes a node's identity and tracks the other nodes of its cluster.
//
// A node is identified by three numbers. Its node ID is never reused. Its incarnation is random and
// belongs to one data directory. Its boot ID is random and belongs to one process. Addresses get
// reused, so a response counts only if its cluster ID, node ID and incarnation match the registry.
//
// # Bootstrap
//
// A voter that lost its data could vote twice in a term, so it must never return under its old ID.
// Bootstrap therefore has two phases. The coordinator creates the manifest and has every initial
// node store it (Adopt). Only then does it declare the cluster active (Activate). No node takes
// part in Raft before it is active, and Adopt is never sent afterwards. Both phases are idempotent
// and resume after a crash.
//
// # Joining
//
// A new node stores a random incarnation and sends it to any member. The meta group's leader
// verifies the node's address and assigns the next ID, or the same ID if it has seen the
// incarnation before. The node stores the member list and then its identity, so a crash at any
// point wastes no ID. It serves once its own replica of the registry lists it.
//
// # Duplicate nodes
//
// A process started on a copy of a data directory has the original's incarnation. Its control
// records do not reflect the original's votes, so one-sided reads from it could be stale. To detect
// this, every node keeps a stream open to every peer, and a peer accepts streams from only one boot
// ID per node, preferring the process that responds at the node's address. A rejected process
// closes its sessions at once and stops if the conflict lasts for Config.DuplicateTimeout.
//
// A copy is not detected while it shares no reachable peer with the original, or if the original is
// permanently gone. A lost node must be replaced under a new ID, never restored from a copy.
package membership
