// Package doctor diagnoses a host's RDMA setup and its connectivity to a cluster. "kvctl doctor"
// prints the full report, and kvd logs a summary at startup.
//
// Collecting facts (host.go, cluster.go) is separate from deriving findings (diagnose.go), so every
// finding can be tested without RDMA hardware.
package doctor
