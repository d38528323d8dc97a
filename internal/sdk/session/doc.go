// Package session maintains a client's connections to a cluster.
//
// A [Cluster] assembles these components, each of which owns its state:
//
//   - [Env] has the configuration, the [Namespace], the clock and the client's lifetime.
//   - [Members] has a [Node] for each member, which keeps a [Session] open and records its health.
//   - [Transports] has the one-sided transports, of which a session uses the first that works.
//   - [Routes] follows each shard's leader and replicas.
//
// There are two ways to reach a node: a [Chain] of one-sided READs, and RPCs ([LeaderCall],
// [Node.CallCache]). The package does not interpret the objects that it reads.
package session
