package origin

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// MarkDir is the directory of an origin that holds its marks. Listings omit it.
	//
	// A mark is an object whose name is unique to a cluster and a URL. Each node defines its own stores, so one
	// name can lead to different places. The nodes that see the mark write to the same one.
	//
	// Lifecycle rules delete marks, so a node may recreate one in a bucket (see [SeenMarks]). It never
	// does in a directory, whose path leads elsewhere as soon as a file system is not mounted.
	MarkDir = layout.MarkDir

	// markInterval is how long a node goes on writing after it has last seen the mark.
	markInterval = 5 * time.Second
	// overwriteInterval is how long a node relies on its test of whether a store enforces conditions.
	overwriteInterval = 10 * time.Minute

	markContents = "kvd recognizes this location by this object.\n"
)

// SeenMarks knows in which buckets an origin's marks have been seen. A location identifies a place in a
// bucket. Implementations are safe for concurrent use.
type SeenMarks interface {
	// Add records that this node has seen a mark at a location.
	Add(location string)
	// MayRecreate reports whether a mark that is missing at a location belongs there.
	MayRecreate(ctx context.Context, location string) bool
}

// A mark is the object that an Origin must see before it writes.
type mark struct {
	idOf      func(dir string) string // nil if none is required
	seenMarks SeenMarks
	dirs      func() []string               // see SetMarkedDirs; may be nil
	seen      sync.Map                      // the time.Time at which the mark was last seen, by directory
	overwrite atomic.Pointer[overwriteTest] // the latest, or nil

	wasReplaced atomic.Bool // by CheckAccess, because the store has ignored its condition
}

// An overwriteTest is an attempt to create a mark that exists.
type overwriteTest struct {
	began   time.Time
	refused bool
}

func markKey(id string) string { return MarkDir + "/" + id }

// Mark creates the mark with the given ID. It can be repeated.
func (o *Origin) Mark(ctx context.Context, id string) error {
	return o.wrap("write", markKey(id), o.putMark(ctx, "", id))
}

// putMark needs none of the precautions of other writes, because only the existence of a mark counts.
func (o *Origin) putMark(ctx context.Context, dir, id string) error {
	put := func(ctx context.Context) error {
		payload := newPayload(ctx, []byte(markContents))
		defer payload.revoke()
		_, err := o.driver.Put(ctx, Write{Key: dir + markKey(id), ID: id}, payload)
		if errors.Is(err, ErrChanged) && !errors.Is(err, ErrMisconfigured) {
			return nil // another node was faster
		}
		return err
	}
	op := o.writeOperation(put)
	attempt := func() error { return o.attemptWrite(ctx, dir+markKey(id), op) }
	err := repeat(ctx, attempt, o.monitor.inOutage)
	if errors.Is(err, ErrChanged) {
		// The mark exists, but the store has called the request invalid, and may do so for every write.
		replace := Write{Key: dir + markKey(id), ID: rand.Text(), Approve: func(Object, string) error { return nil }}
		_, err = o.put(ctx, replace, InMemory([]byte(markContents)))
	}
	return err
}

// RequireMark makes Inspect and all writes call [Origin.CheckMark]. idOf returns the ID of the mark in a
// directory. Call RequireMark before any other method.
func (o *Origin) RequireMark(idOf func(dir string) string, seenMarks SeenMarks) {
	o.mark.idOf = idOf
	o.mark.seenMarks = seenMarks
}

// SetMarkedDirs says which directories have the required mark, if not the top of the origin. A write then needs
// no access outside the one that contains its key, where its temporary objects go too. dirs returns disjoint
// directories, the newest last. Call SetMarkedDirs before any other method.
func (o *Origin) SetMarkedDirs(dirs func() []string) { o.mark.dirs = dirs }

func (o *Origin) markedDirs() []string {
	if o.mark.dirs != nil {
		if dirs := o.mark.dirs(); len(dirs) > 0 {
			return dirs
		}
	}
	return []string{""}
}

// markedDir returns the marked directory that contains key, or else the newest.
func (o *Origin) markedDir(key string) string {
	dirs := o.markedDirs()
	for _, dir := range dirs {
		if strings.HasPrefix(key, dir) {
			return dir
		}
	}
	return dirs[len(dirs)-1]
}

// CheckMark returns [ErrMisconfigured] if the origin lacks the required mark, unless this node may
// recreate it.
func (o *Origin) CheckMark(ctx context.Context) error {
	ctx = inBackground(ctx)
	var errs []error
	for _, dir := range slices.Backward(o.markedDirs()) {
		errs = append(errs, o.wrap("stat", dir+markKey(o.mark.idOf(dir)), o.checkMark(ctx, dir)))
	}
	return cmp.Or(errs...)
}

// Ping looks up a required mark, so that [Origin.Fault] is up to date although nobody uses the origin. If
// the origin is failing already, Ping sends nothing, and only keeps the monitor probing.
func (o *Origin) Ping(ctx context.Context) {
	ctx = inBackground(ctx)
	stat := func(ctx context.Context) (err error) {
		// The access to a finished job's directory may have been withdrawn, which is no fault of the origin.
		for _, dir := range o.pingedDirs() {
			_, err = o.driver.Stat(ctx, dir+markKey(o.mark.idOf(dir)))
			if !errors.Is(err, ErrDenied) && !errors.Is(err, ErrTransient) {
				break
			}
		}
		return err
	}
	if probe := o.probeOperation(ctx, stat); !o.monitor.takeOver(probe) {
		_ = o.retry(ctx, "", o.readOperation(stat), probe) // The monitor has seen the outcome.
	}
}

// pingedDirs returns the newest marked directory, and then the oldest if that is another one.
func (o *Origin) pingedDirs() []string {
	dirs := o.markedDirs()
	return slices.Compact([]string{dirs[len(dirs)-1], dirs[0]})
}

// checkMark checks the mark that a write of the named object requires.
func (o *Origin) checkMark(ctx context.Context, name string) error {
	dir := o.markedDir(name)
	seen, ok := o.mark.seen.Load(dir)
	if o.mark.idOf == nil || (ok && time.Since(seen.(time.Time)) < markInterval) {
		return nil
	}
	began := time.Now()
	id := o.mark.idOf(dir)
	key := dir + markKey(id)
	err := o.request(ctx, key, func(ctx context.Context) error {
		_, err := o.driver.Stat(ctx, key)
		return err
	})
	inBucket := o.location.Bucket != ""
	switch {
	case err == nil && inBucket:
		o.mark.seenMarks.Add(o.locationID())
	case errors.Is(err, ErrNotFound) && inBucket && o.mark.seenMarks.MayRecreate(ctx, o.locationID()):
		err = o.putMark(ctx, dir, id)
	case errors.Is(err, ErrNotFound):
		return fmt.Errorf("%w: this node does not see %s, which marks the namespace's origin; give every node the "+
			"same directory or bucket, or, if no node sees it, create an empty file of that name in the origin",
			ErrMisconfigured, key)
	}
	if err == nil {
		o.mark.seen.Store(dir, began)
	}
	return err
}

// refusesOverwrites reports whether the origin is a bucket that is known to refuse the creation of an object
// that exists. Some stores ignore that condition, so it is tested on the mark, which may be replaced freely.
func (o *Origin) refusesOverwrites(ctx context.Context, key string) bool {
	last := o.mark.overwrite.Load()
	// Without a mark, the test that a Direct has made cannot be repeated.
	if last != nil && (o.mark.idOf == nil || time.Since(last.began) < overwriteInterval) {
		return last.refused
	}
	if o.mark.idOf == nil || o.location.Bucket == "" || o.checkMark(ctx, key) != nil {
		return false
	}
	// Until the test has a result, concurrent writes take the safe way instead of waiting.
	began := time.Now()
	if !o.mark.overwrite.CompareAndSwap(last, &overwriteTest{began: began}) {
		return false
	}
	refused := errors.Is(o.attemptWrite(ctx, key, o.markAgain(o.markedDir(key))), ErrChanged)
	o.mark.overwrite.Store(&overwriteTest{began: began, refused: refused})
	return refused
}

// markAgain returns the operation that creates a mark which exists. A store that enforces the condition
// answers with ErrChanged.
func (o *Origin) markAgain(dir string) operation {
	id := o.mark.idOf(dir)
	w := Write{Key: dir + markKey(id), ID: id, Exclusive: true}
	return o.writeOperation(func(ctx context.Context) error {
		payload := newPayload(ctx, []byte(markContents))
		defer payload.revoke()
		_, err := o.driver.Put(ctx, w, payload)
		return err
	})
}

// locationID identifies the origin's location without showing it.
func (o *Origin) locationID() string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%q %q", o.location.Bucket, o.location.Prefix))
	return fmt.Sprintf("%x", sum[:16])
}
