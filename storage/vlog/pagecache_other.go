//go:build !linux

package vlog

import "github.com/cockroachdb/pebble/v2/vfs"

func dropPageCache(vfs.File) {}
