package main

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"sync"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/internal/sdk/object"
)

// An archive can be a pipe, so its members cannot be sorted before they are written. But in a bucket, the order
// matters for only two kinds of member: a completion marker, and a change below a marker that the bucket has.
// The loader holds those back in temporary files. Once all other members are stored, the SDK uploads the held ones
// by the rules for a directory.

// errHeld is the result of a task whose member is counted later, when it is uploaded.
var errHeld = errors.New("held back")

// heldMembers are the members of an archive that must wait for its end.
type heldMembers struct {
	paths  sync.Map // maps a key to the temporary file with its value
	marked sync.Map // maps a directory to a function that calls hasMarker once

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
		_, err = io.Copy(struct{ io.Writer }{f}, r) // File.ReadFrom would report an error of r as its own
		err = errors.Join(err, f.Close())
	}
	if local, ok := errors.AsType[*fs.PathError](err); ok && local.Op != "read" {
		return fmt.Errorf("keep it until the archive ends: %w; set TMPDIR to a writable directory with room for it", err)
	}
	if err != nil {
		return err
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
	o := l.treeOptions()
	o.KeepGoing = true
	o.Remainder = true
	o.Planned = func(bytes int64) { l.progress.setTotal(uint64(bytes)) }
	record := o.Finished
	o.Finished = func(r core.FileResult) {
		r.Source = r.Target // the user does not know the temporary file
		record(r)
	}
	_, err = l.client.UploadTree(l.ctx, core.Tree{Pairs: pairs}, o)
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
		lookUp, _ := l.held.marked.LoadOrStore(dir, sync.OnceValues(func() (bool, error) { return l.hasMarker(dir) }))
		marked, err := lookUp.(func() (bool, error))()
		if marked || err != nil {
			return marked, err
		}
	}
	return false, nil
}

func (l *loader) hasMarker(dir string) (bool, error) {
	for _, name := range object.MarkerNames {
		_, err := l.client.Stat(l.ctx, []byte(dir+name))
		isAbsent := errors.Is(err, kvd.ErrNotFound) || errors.Is(err, kvd.ErrInvalid) // the key may be too long
		if !isAbsent {
			return err == nil, err
		}
	}
	return false, nil
}
