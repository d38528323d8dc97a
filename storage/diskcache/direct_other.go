//go:build !linux

package diskcache

import "github.com/cockroachdb/pebble/v2/vfs"

func bypassPageCache(vfs.File) bool { return false }

func canReadAtOnce() bool { return false }

func readAtOnce(spans []*span) (rest []*span) { return spans }
