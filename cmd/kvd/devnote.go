package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/internal/fsutil"
)

// Clients find "kvd dev" by its address, where a cluster that was killed looks like none. It therefore keeps a
// note in its directory from before it accepts writes until it has uploaded them all. The note's text is the error
// for clients that would otherwise use an embedded node. They find it through a link in devNoteHome, so deleting
// the cluster's directory is enough to give up its writes. The Python package reads the links too.

const devNoteName = "unflushed.txt"

func devNoteHome() (string, error) {
	home, err := dataHome()
	return filepath.Join(home, "kvd", "unflushed"), err
}

// writeDevNote durably notes that the cluster in dir may hold writes, which the remedy would upload.
// It returns a function that restores the previous state.
func writeDevNote(dir, remedy string) (undo func() error, err error) {
	home, err := devNoteHome()
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(home, 0o700); err != nil {
		return nil, err
	}
	note := filepath.Join(dir, devNoteName)
	if err := os.Symlink(note, filepath.Join(home, fileName(dir))); err != nil && !errors.Is(err, os.ErrExist) {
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

func removeDevNote(dir string) error { return removeIfExists(filepath.Join(dir, devNoteName)) }

// checkDevNotes returns an error if a development cluster may hold writes that an origin lacks.
func checkDevNotes() error {
	home, err := devNoteHome()
	if err != nil {
		return nil // nor could kvd dev have left a note
	}
	links, _ := os.ReadDir(home) // kvd dev may never have run
	for _, link := range links {
		if text, err := os.ReadFile(filepath.Join(home, link.Name())); err == nil {
			return errors.New(string(text))
		}
	}
	return nil
}
