package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"sync"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/internal/sdk/object"
)

// An archive can be a pipe, so its members cannot be sorted before they are written. But in a bucket, the order
// matters for only two kinds of member: a completion marker, and a member that would replace a file below a marker.
// The loader holds those back in temporary files. Once all other members are stored, the SDK uploads the held ones
// by the rules for a directory.

// errHeld is the result of a task whose member is counted later, when it is uploaded.
var errHeld = errors.New("held back")

// heldMembers are the members of an archive that must wait for its end.
type heldMembers struct {
	paths  sync.Map // maps a key to the temporary file with its value
	marked sync.Map // maps a directory to whether the bucket has a marker in it

	mu  sync.Mutex
	dir string // has the temporary files; empty until the first one is created
}

// path returns the temporary file of a key, if the key is held.
func (h *heldMembers) path(key string) (string, bool) {
	path, ok := h.paths.Load(key)
	if !ok {
		return "", false
	}
	return path.(string), true
}

// hold copies a member to a temporary file, and returns errHeld.
func (h *heldMembers) hold(key string, r io.Reader) error {
	f, err := h.create()
	if err == nil {
		_, err = io.Copy(f, r)
		err = errors.Join(err, f.Close())
	}
	switch {
	case errors.Is(err, errTruncated):
		return err
	case err != nil:
		return fmt.Errorf("keep it until the archive ends: %w; set TMPDIR to a writable directory with room for it", err)
	}
	h.paths.Store(key, f.Name())
	return errHeld
}

func (h *heldMembers) create() (_ *os.File, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.dir == "" {
		if h.dir, err = os.MkdirTemp("", "kvctl-load-"); err != nil {
			return nil, err
		}
	}
	return os.CreateTemp(h.dir, "")
}

// loadInOrder loads the archives in r, and then the members that it has held back.
func (l *loader) loadInOrder(r io.Reader) error {
	err := l.loadArchives(r)
	l.tasks.Wait()
	if l.held.dir == "" {
		return err
	}
	defer func() { _ = os.RemoveAll(l.held.dir) }()

	pairs := []core.Pair{}
	for key, path := range l.held.paths.Range {
		pairs = append(pairs, core.Pair{Source: path.(string), Target: key.(string)})
	}
	if err != nil || l.firstErr != nil {
		for _, p := range pairs {
			l.record(p.Target, 0, skipError("it must wait until all other files are loaded"))
		}
		return err
	}
	record := l.treeOptions().Finished
	_, err = l.client.UploadTree(l.ctx, core.Tree{Pairs: pairs}, core.TreeOptions{
		KeepGoing: true,
		// An equal marker would otherwise stay older than the new members, and a delete would remove it last.
		Rewrite:  !l.client.Immutable(),
		Advanced: func(int64) { l.progress.note("loading the files that have waited") },
		Finished: func(r core.FileResult) {
			r.Source = r.Target // the user does not know the temporary file
			record(r)
		},
	})
	if l.firstErr != nil {
		return nil // the job reports that error, under the member's name
	}
	return err
}

// waitsByName reports whether a member is a marker, or repeats the name of a member that is held.
func (l *loader) waitsByName(key string) bool {
	_, isHeld := l.held.path(key)
	return isHeld || (l.client.WritesBack() && object.HasMarkerName(key))
}

// isBelowMarker reports whether the bucket has a marker in a directory above key. It ignores the directories above
// the prefix, because the archive cannot replace their markers.
func (l *loader) isBelowMarker(key string) (bool, error) {
	if !l.client.WritesBack() {
		return false, nil
	}
	for _, dir := range dirset.Ancestors(key) {
		if len(dir) < len(dirset.Dir(l.prefix)) {
			continue
		}
		if marked, err := l.hasMarker(dir); marked || err != nil {
			return marked, err
		}
	}
	return false, nil
}

func (l *loader) hasMarker(dir string) (bool, error) {
	if marked, ok := l.held.marked.Load(dir); ok {
		return marked.(bool), nil
	}
	marked := false
	for _, name := range object.MarkerNames {
		_, err := l.client.Stat(l.ctx, []byte(dir+name))
		if err != nil && !errors.Is(err, kvd.ErrNotFound) {
			return false, err
		}
		marked = marked || err == nil
	}
	l.held.marked.Store(dir, marked)
	return marked, nil
}
