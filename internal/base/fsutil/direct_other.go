//go:build !linux

package fsutil

import "github.com/cockroachdb/pebble/v2/vfs"

// SetDirect reports false, because direct I/O is supported only on Linux.
func SetDirect(vfs.File, bool) bool { return false }

// NewBuffer allocates a Buffer.
func NewBuffer() *Buffer { return newHeapBuffer() }
