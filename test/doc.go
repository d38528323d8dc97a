// Package test has no code. Its directories are:
//
//   - Suites that test several packages or real programs together, such as e2e, mount and sim.
//   - Fakes and helpers that the tests of other packages import, such as s3test and testutil.
//   - In tools, the programs and scripts that the suites run.
//
// A test of one package lives beside it, and starts a cluster with package server/servertest.
//
// This package is not public, and neither are its subpackages: they may change in any release.
package test
