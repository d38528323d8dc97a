// Package raft runs many go.etcd.io/raft/v3 groups on one node. It provides the Ready loop,
// batching, group commit, snapshots and membership changes. The caller supplies the log store,
// state machines, transport and clock. In this package, "the core" is a group's etcd/raft RawNode.
//
// Create a Host with NewHost, add groups with AddGroup, and call Start. The transport delivers
// incoming messages to Host.Step. On the leader, Group.Propose replicates a write and
// Group.ReadIndex prepares a linearizable read.
//
// DESIGN.md describes the goroutines, the order in which terms and leadership are published, and
// crash recovery.
//
// This package is not public: it may change in any release.
package raft
