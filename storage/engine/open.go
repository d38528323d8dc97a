package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs/atomicfs"

	"github.com/kvd-io/kvd/internal/base/fsutil"
)

// openStore opens one Pebble store. ErrCorrupt makes a node give up its data, so it requires
// evidence. Pebble does not mark all errors that damage causes, and openStore therefore looks for
// that damage itself after an error that it does not recognize.
func openStore(dir string, o *pebble.Options) (*pebble.DB, error) {
	db, err := openPebble(dir, o)
	switch {
	case err == nil:
		return db, nil
	case pebble.IsCorruptionError(err):
		return nil, damaged(dir, err)
	case errors.Is(err, pebble.ErrDBNotPristine): // the store has data, but its format marker is missing
		return nil, damaged(dir, err)
	}
	for _, verify := range []func(string, *pebble.Options) error{verifyFormatMarker, verifyOptions, verifyFooters} {
		if evidence := verify(dir, o); errors.Is(evidence, ErrCorrupt) {
			return nil, evidence
		}
	}
	return nil, pathError(dir, err)
}

// openPebble is like pebble.Open, but converts a panic to an error.
func openPebble(dir string, o *pebble.Options) (db *pebble.DB, err error) {
	defer func() {
		switch r := recover().(type) {
		case nil:
		case error:
			err = r
		default:
			err = fmt.Errorf("panic in Pebble: %v", r)
		}
	}()
	return pebble.Open(dir, o)
}

// verifyFormatMarker returns ErrCorrupt if a store claims a format that kvd has never written.
func verifyFormatMarker(dir string, o *pebble.Options) error {
	text, err := atomicfs.ReadMarker(o.FS, dir, formatMarker)
	if err != nil || text == "" {
		return err
	}
	if n, err := strconv.Atoi(text); err != nil || n < int(pebble.FormatMinSupported) {
		return corrupt(dir, fmt.Errorf("invalid format %q", text))
	}
	return nil
}

// verifyOptions returns ErrCorrupt if an OPTIONS file, which has no checksum, contradicts the options
// that are part of the engine's format.
func verifyOptions(dir string, o *pebble.Options) error {
	names, err := o.FS.List(dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if !strings.HasPrefix(name, "OPTIONS-") {
			continue
		}
		path := o.FS.PathJoin(dir, name)
		text, err := fsutil.ReadFile(o.FS, path)
		if err != nil {
			return err
		}
		if err := o.CheckCompatibility(dir, string(text)); err != nil {
			return damaged(path, err)
		}
	}
	return nil
}

// verifyFooters returns ErrCorrupt if a table is missing or does not end in a valid footer, as when
// its size has changed. It checks only the tables in the MANIFEST, because a crash leaves others
// unfinished.
func verifyFooters(dir string, o *pebble.Options) error {
	readOnly := o.Clone()
	readOnly.ReadOnly = true
	readOnly.DisableConsistencyCheck = true
	db, err := openPebble(dir, readOnly)
	if err != nil {
		return storeError(dir, err)
	}
	names, err := liveTables(db)
	if err := cmp.Or(err, closeStore(db)); err != nil {
		return tableError(dir, err)
	}
	for _, name := range names {
		path := o.FS.PathJoin(dir, name)
		table, err := openTable(context.Background(), o, path)
		if err == nil {
			err = table.Close()
		}
		if err != nil {
			return tableError(path, err)
		}
	}
	return nil
}
