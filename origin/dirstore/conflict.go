package dirstore

import (
	"context"
	"os"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/origin"
)

// fileRemains reports whether name is something other than a directory, and is not about to be deleted.
func fileRemains(root *os.Root, name string, pending origin.PendingChanges) bool {
	if pending.Deletes(name) {
		return false
	}
	info, err := root.Lstat(name)
	return err == nil && !info.IsDir()
}

// dirRemains reports whether name is a directory that will not disappear with its last object or marker.
func dirRemains(root *os.Root, name string, pending origin.PendingChanges) bool {
	marker := name + "/"
	changing := pending.HasChangesUnder(marker)
	if info, err := root.Lstat(name); err != nil || !info.IsDir() {
		return false
	}
	if !changing || (!pending.Deletes(marker) && isMarked(root, name)) {
		return true
	}
	dir, err := openFile(root, marker+".")
	if err != nil {
		return false
	}
	defer dir.Close()
	children, _ := dir.Readdirnames(0) // the directory may have been removed by now
	return slices.ContainsFunc(children, func(child string) bool {
		return fileRemains(root, marker+child, pending) || dirRemains(root, marker+child, pending)
	})
}

func (d *dirDriver) HasPathConflict(ctx context.Context, key string, pending origin.PendingChanges) bool {
	conflict, _ := inRoot(ctx, d, func(root *os.Root) (bool, error) {
		for _, dir := range dirset.Ancestors(key)[1:] {
			if info, err := root.Stat(dir); err != nil || !info.IsDir() {
				return fileRemains(root, strings.TrimSuffix(dir, "/"), pending), nil
			}
		}
		return !origin.IsMarker(key) && dirRemains(root, key, pending), nil
	})
	return conflict
}
