//go:build !linux

package diskcache

import "github.com/cockroachdb/pebble/v2/vfs"

func bypassPageCache(vfs.File) {}
