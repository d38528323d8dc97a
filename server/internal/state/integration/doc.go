// Package integration tests the state in the bucket with whole clusters: restarts, successors and
// recoveries. These tests are apart from those of package state, which are fast enough for every run.
package integration
