// Package meta holds the state that concerns the whole cluster, and that every node needs locally.
//
// Keys are divided among many Raft groups, called shards. One more group, the meta group (Raft
// group 0), stores what they have in common:
//
//   - [Namespaces]: the named key spaces and their settings.
//   - [Tokens]: the access tokens and their grants. Together with the namespaces, they make the [Boundaries].
//   - [Registry]: the nodes, with their addresses and states.
//   - [ShardMap]: where each shard's replicas should be, and where they were last observed.
//   - The cluster's relation to the state that it saves in a bucket; see package state.
//
// Nearly every request consults this state, but it is small and seldom changes, so every node keeps
// all of it in memory. A server has a replica of the meta group, as one of at most [MaxVoters]
// voters or as a learner. A cache node, which takes part in no Raft group, has a [Mirror].
//
// # Changing the state
//
//  1. Any node accepts the request and forwards it to the leader (Client.AtLeader, Serve). A
//     request is forwarded at most once, because two nodes may each believe that the other leads.
//  2. The leader validates the request and proposes a command that carries its time (Propose).
//  3. Every replica applies the command to its store and its memory (State.ApplyCommand).
//  4. For most changes, the node that accepted the request waits until it has the change itself
//     (Client.Await), so that the client's next request to that node sees it.
//
// A local read may be stale. A linearizable read runs on the leader, after Client.Barrier.
//
// # A cache node's mirror
//
//  1. The mirror sends its log index to a server (Mirror.Run). The server waits up to a second for
//     a newer state, and returns all of it, along with the leader that it knows
//     (Client.GetMetadata).
//  2. The mirror installs the state (Mirror.Install) and saves it to disk, so that the node can
//     restart while no server is reachable (Mirror.Load).
//  3. It polls the same server again, unless the request failed or the server knows no leader. Such
//     a server may be partitioned from the others, so the mirror moves on to the next.
//  4. If no server responds, the cluster may have deleted the node's record, so the node registers
//     again (Registrar.Rejoin).
//
// The server that a mirror polls may itself be behind the leader. A cache node that must not miss a
// change therefore calls Client.CatchUp, as a follower does.
//
// We rejected making cache nodes learners. They come and go in large numbers, each arrival and
// removal would be a configuration change, and the leader would retain its log for absent ones.
//
// # Invariants
//
//   - Records in memory are replaced, never modified. Readers therefore need no lock, but must not
//     modify what they receive.
//   - Applying a command depends only on the log, never on the local clock, so that replicas agree.
//   - Namespace IDs and node IDs are never reused, so data or messages with an old ID cannot be
//     attributed to a new owner. The highest ID is stored separately when a record is deleted.
//   - A mirror never returns to a lower log index, so a lagging server cannot undo a revocation.
//   - The meta group is authoritative for nodes, but each shard's own Raft configuration is
//     authoritative for its replicas. No operation therefore needs two groups to commit together.
package meta
