// Package simnic is an in-process simulated NIC for tests. It implements rdma.Provider and injects
// faults on demand or at random.
//
//	fabric, _ := simnic.New(simnic.Config{Seed: 1, Delay: simnic.Range{Max: time.Millisecond}})
//	defer fabric.Close()
//	target, _ := fabric.Host("n1").NewTarget(rdma.TargetConfig{NodeID: 1, BootID: 7})
//	initiator, _ := fabric.Host("client").NewInitiator(rdma.InitiatorConfig{})
//
// This package is not public: it may change in any release.
//
// # Model
//
//   - READs are one-sided. A frozen target's memory remains readable, and clients detect a killed
//     target only by timeout.
//   - Batches execute in posting order and complete later, so data may be stale on arrival.
//   - The READs of a batch execute in random order, except where rdma.Read.Fence forbids it.
//   - Only aligned 8-byte words are atomic. The pieces of a torn READ execute at different times
//     and in any order, even within a cache line.
//   - The target checks the key, domain and bounds for each piece. A violation ends the connection,
//     as on a hardware queue pair.
//   - A partition stalls READs. If it heals before the timeout, incomplete batches restart from
//     their first READ. Otherwise the connection fails.
//   - A background goroutine writes the buffers, so the race detector reports any access to a Dst
//     before completion.
//
// The model omits connection latency, bandwidth, congestion, multiple rails, registration cost,
// data corruption and client crashes.
//
// # Determinism
//
// All time comes from Config.Clock and all randomness from Config.Seed. With Config.Stepped and a
// manual clock, a single-threaded program is fully determined by the seed. READs then run on the
// caller's goroutine, so the race detector cannot catch buffer misuse.
package simnic
