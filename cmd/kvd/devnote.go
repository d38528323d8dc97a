package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/app/local"
	"github.com/kvd-io/kvd/internal/fsutil"
)

// Clients find "kvd dev" by its address, where a cluster that was killed looks like none. It therefore keeps a
// note in its directory from before it accepts writes until it has uploaded them all. The note's text is the error
// for clients that would otherwise use the local cache. They find it through a link in local.DevNoteHome, so deleting
// the cluster's directory is enough to give up its writes.

const devNoteName = "unflushed.txt"

// writeDevNote durably notes that the cluster in dir may hold writes, which the remedy would upload.
// It returns a function that restores the previous state.
func writeDevNote(dir, remedy string) (undo func() error, err error) {
	home, err := local.DevNoteHome()
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(home, 0o700); err != nil {
		return nil, err
	}
	note := filepath.Join(dir, devNoteName)
	if err := os.Symlink(note, filepath.Join(home, local.ShortName(dir))); err != nil && !errors.Is(err, os.ErrExist) {
		return nil, err
	}
	if err := fsutil.SyncDir(vfs.Default, home); err != nil {
		return nil, err
	}
	if _, err := os.Stat(note); err == nil {
		return func() error { return nil }, nil
	}
	text := fmt.Sprintf("kvd dev is not running, but may hold writes that the bucket lacks; "+
		"to upload them, %s, or to give up all of its data, delete %s", remedy, dir)
	return func() error { return removeDevNote(dir) }, fsutil.WriteFile(vfs.Default, note, []byte(text))
}

func removeDevNote(dir string) error {
	if err := os.Remove(filepath.Join(dir, devNoteName)); !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}
