// Command jepsen runs a real kvd cluster under injected faults, records every client operation and
// checks the history. See README.md for usage.
//
//	go run ./jepsen --workload register --nemesis all --time 60s --transport mixed --seed 7
//
// run.go drives a run. Package env manages hosts and processes, workload generates operations,
// worker executes them, nemesis injects faults, history records both, and check verifies the
// result.
//
// This package is not public: it may change in any release.
package main
