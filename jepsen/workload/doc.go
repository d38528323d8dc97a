// Package workload generates the operations of a Jepsen run. Each logical process performs one
// operation at a time, chosen from its own random source and from earlier results.
//
// This package is not public: it may change in any release.
package workload
