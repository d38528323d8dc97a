//go:build !linux

package fsutil

// RenameNoReplace is like [os.Rename], but fails with [os.ErrExist] if newPath exists.
func RenameNoReplace(oldPath, newPath string) error { return renameByLink(oldPath, newPath) }
