//go:build !linux

package testutil

// KeepTempDirsInMemory does nothing on this platform.
func KeepTempDirsInMemory() {}
