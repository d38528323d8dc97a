//go:build e2e

// Package e2e tests real kvd processes through the SDK and kvctl, including crashes, upgrades,
// corrupt files and malformed input.
//
//	make e2e-smoke  # the tests that run under -short
//	make e2e        # all tests that need no RDMA device, or only fake ones
//	make test-rdma  # the rdmaguest-tagged tests, in QEMU
//
// Clusters use TLS and tokens, unless a test is about their absence or about kvd dev. SDK clients
// hold a token that cannot administer the cluster, and kvctl holds the root token.
//
// Node logs are checked for stack traces and printed when a test fails. Set KVD_E2E_RACE=1 to build
// the binaries with the race detector, or KVD_E2E_TIMEOUT_SCALE=N to multiply timeouts by N.
package e2e
