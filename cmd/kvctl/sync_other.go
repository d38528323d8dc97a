//go:build !linux

package main

import (
	"os"

	"golang.org/x/sys/unix"
)

// syncFileSystem makes all changes to the file system that contains f durable. Only Linux can sync
// a single file system, so this version syncs all of them, and then flushes the cache of f's drive.
func syncFileSystem(f *os.File) error {
	if err := unix.Sync(); err != nil {
		return os.NewSyscallError("sync", err)
	}
	return f.Sync()
}
