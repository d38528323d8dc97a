//go:build !linux

package revisionfile

// renameNoReplace is like [os.Rename], but fails with [os.ErrExist] if newPath exists.
func renameNoReplace(oldPath, newPath string) error { return renameByLink(oldPath, newPath) }
