// Package sim is a deterministic cluster simulator. It runs the production server, Raft, storage
// and client code on a simulated network, disks, NICs and clocks, all driven by one seed. Each run
// injects faults and records a history for the consistency checker, then removes the faults and
// requires the cluster to make progress.
//
//	go test ./jepsen/sim -run Sim              # run 200 seeds
//	go test ./jepsen/sim -run Sim -seed 17     # replay one seed
//	go test ./jepsen/sim -run Sim -seed 17 -events trace.txt
//
// DESIGN.md explains what is simulated and how runs are kept deterministic.
//
// This package is not public.
package sim
