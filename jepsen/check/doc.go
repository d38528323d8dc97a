// Package check verifies a history against kvd's consistency guarantees. Analyze runs every
// checker, regardless of the workload:
//
//   - sanity.go finds torn values, phantom values, and rejected or duplicated writes.
//   - model.go checks the linearizability of each key with Porcupine.
//   - batch.go splits batches and prefix deletes by key, and checks their order and their counts.
//   - lock.go checks mutual exclusion of locks built from conditional writes.
//
// A check that times out is never reported as a pass.
//
// This package is not public: it may change in any release.
package check
