// Package shm is the transport for clients on the same host as the server. The server passes sealed
// memfds over a Unix socket and the client maps them read-only, so a READ is a memory copy that
// does not involve the server. See DESIGN.md for how clients detect revocation and crashes.
//
// This package is not public: it may change in any release.
package shm

// LivenessWordGoroutine names a goroutine that runs until the server process exits. Leak checkers
// must ignore it.
const LivenessWordGoroutine = "github.com/kvd-io/kvd/rdma/shm.holdLivenessWord"
