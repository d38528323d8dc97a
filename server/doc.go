// Package server runs a kvd node. It only constructs, starts and stops the groups of components in
// server/internal, each of which has an overview in its package:
//
//   - cluster: the node's identity, its peers, and the meta group, which is the Raft group that
//     stores namespaces, tokens and members.
//   - access: authentication, admission control, and the sessions in which clients read memory.
//   - store: the shards, their replicas and the key-value service.
//   - cache: reads of the objects in a bucket, and the listings of those objects.
//   - state: what outlives the cluster in a bucket, and the lease that lets only one cluster
//     upload.
//   - checkpoint: large writes, from the drives of nodes to the bucket.
//   - grpcapi: the gRPC server, and the access rule of each method.
//
// The arena is the memory that clients read directly. A piece is up to 64 consecutive chunks of a
// large write, and a copy is one node's file of a piece.
//
// components.go connects the groups, and node.go has the order of startup and shutdown. See
// DESIGN.md for how they work together. Package servertest runs clusters for tests.
//
// This package is not public: it may change in any release.
package server
