// Package nemesis schedules and injects faults. Plan derives a schedule deterministically from a
// seed. Runner executes it, resolves targets such as "the leader" at run time, and verifies that
// each fault had an observable effect. A fault that was not observed does not count as tested.
//
// This package is not public: it may change in any release.
package nemesis
