// Package env manages the hosts and kvd processes of a Jepsen run. As root, each host is a network
// namespace attached to a private bridge, leaving the machine's network untouched. Otherwise all
// hosts share loopback and network faults are unavailable.
//
// Close releases everything. If the harness is killed, PDEATHSIG kills its children and the next
// run removes the leftover cgroups and data.
//
// This package is not public: it may change in any release.
package env
