// Package mount tests kvd mount through the kernel, with real processes. The tests need root and
// bin/kvd, and run in their own mount namespace so that they cannot leave a mount behind.
//
// make mount-smoke runs the short ones. make test-mount adds third-party suites and real programs.
package mount
