package main

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// syncFileSystem makes all changes to the file system that contains f durable.
func syncFileSystem(f *os.File) error {
	if err := unix.Syncfs(int(f.Fd())); err != nil {
		return fmt.Errorf("sync the file system of %s: %w", f.Name(), err)
	}
	return nil
}
