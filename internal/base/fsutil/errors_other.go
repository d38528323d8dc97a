//go:build !linux

package fsutil

import "syscall"

var mediaErrors = []error{syscall.EIO}
