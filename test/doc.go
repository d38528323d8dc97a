// Package test has no code. Each of its directories is a suite that tests several packages or real
// programs together, except framework, which has the fakes and helpers that tests import.
// The programs and scripts that the suites run are in framework/tools.
//
// A test of one package lives beside it, and starts a cluster with package server/servertest.
//
// This package is not public, and neither are its subpackages: they may change in any release.
package test
