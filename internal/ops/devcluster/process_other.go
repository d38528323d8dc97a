//go:build !linux

package devcluster

import "syscall"

// killWithParent does nothing, so nodes outlive a parent that is killed before it can stop them.
func killWithParent(*syscall.SysProcAttr) {}
