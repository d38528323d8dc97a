// Package membership establishes a node's identity and tracks the other nodes of its cluster.
//
// A node is identified by three numbers. Its node ID is never reused. Its incarnation is random and
// belongs to one data directory. Its boot ID is random and belongs to one process. Addresses get
// reused, so a response counts only if its cluster ID, node ID and incarnation match the registry.
//
// # Joining
//
// A new node stores a random incarnation and sends it to the seeds, the addresses of Config.Join.
// The meta group's leader verifies the node's address and assigns the next ID, or the same ID if it
// has seen the incarnation before. The node stores the member list and then its identity, so a
// crash at any point wastes no ID. It serves once its own replica of the registry lists it.
//
// A node that lost its data has a new incarnation, so it cannot return under its old ID and vote
// twice. It replaces the member that it names as its previous identity or whose address it has.
//
// A cache node joins in the same way, but copies the registry from a server (see meta.Mirror). The
// cluster forgets it when it is silent, and it returns under the same ID; see Registrar.Rejoin.
//
// # Bootstrap
//
// If every seed responds that it has no cluster either, each nominates the one with the lowest
// incarnation. Once all agree, that node stores a spec that lists their incarnations, and the
// others receive it with their next attempt to join. A seed that does not respond blocks bootstrap,
// because it may belong to an existing cluster. So does a server of any cluster that calls one of the
// seeds, for which they first listen during Config.BootstrapDelay. Cache nodes never block it.
//
// # Duplicate nodes
//
// A process started on a copy of a data directory has the original's incarnation. Its control
// records do not reflect the original's votes, so one-sided reads from it could be stale. To detect
// this, every node keeps a stream open to every peer, and a peer accepts streams from only one boot
// ID per node, preferring the process that responds at the node's address. A rejected process
// closes its sessions at once and stops if the conflict lasts for Config.DuplicateTimeout.
//
// A copy is not detected while it shares no reachable peer with the original. Once the original is
// gone, a copy is detected only if it predates a start that a peer has seen; see bootLog.
package membership
