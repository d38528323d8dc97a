// Package mount tests kvd mount through the kernel, with real processes. The tests need root and
// bin/kvd, and run in their own mount namespace so that they cannot leave a mount behind. What does not
// depend on the kernel is tested in internal/frontend/mount/filesystem.
//
// make mount-smoke runs the short ones. make test-mount adds third-party suites and real programs.
package mount
