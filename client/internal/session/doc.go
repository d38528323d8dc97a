// Package session maintains a client's connections to a cluster.
//
// A [Cluster] tracks the members, keeps a [Session] open with each [Node], chooses the fastest
// transport that works, and follows the [Route] to each shard's leader. It offers two ways to reach
// a node: a [Chain] of one-sided READs, and RPCs with retries ([LeaderCall], [Node.CallCache]).
// It does not interpret the objects that it reads.
package session
