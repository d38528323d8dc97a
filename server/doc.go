// Package server runs a kvd node. It constructs, starts and stops the components in
// server/internal, which combine Raft, the storage engine, registered memory and the RDMA
// transports behind a gRPC API. See DESIGN.md for an overview.
package server
