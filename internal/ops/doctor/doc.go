// Package doctor tests a host's RDMA setup and its connections to a cluster. "kvctl doctor" prints the
// report, and kvd logs a summary at startup.
//
// A [Report] grows in three steps, of which only the last writes to the cluster or loads the network:
//
//  1. [Inspect] describes the host and its devices (host.go).
//  2. [Report.AddCluster] probes each transport to each node (cluster.go).
//  3. [Report.AddBench], for "kvctl bench", runs package bench (bench.go), and measures the bandwidth
//     of each path (network.go).
//
// A [Site] runs all three on several hosts, against a temporary cluster (site.go). It also tests what
// kvd assumes of their RDMA devices (assumptions.go), and verifies gets during a failover.
//
// Collecting facts is separate from deriving findings (diagnose.go, network_diagnose.go), so every
// finding can be tested without RDMA hardware.
package doctor
