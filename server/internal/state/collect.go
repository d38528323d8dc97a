package state

import (
	"context"
	"errors"
	"maps"
	"slices"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
)

// maxObsolete limits StateRecord.obsolete, so that a record stays below maxRecordBytes even if the
// store refuses deletes for a long time. Further files are never deleted.
const maxObsolete = 10_000

// listCandidates returns the objects that may have become garbage since the last collection that r
// knows of: the records and files that were written since then, and the obsolete files.
func (s *store) listCandidates(ctx context.Context, r *kvdv1.StateRecord) ([]origin.Object, error) {
	records, err := s.listFrom(ctx, logDir, r.GetCollected())
	if err != nil {
		return nil, err
	}
	recent, err := s.listFrom(ctx, fileDir, r.GetCollected())
	if err != nil {
		return nil, err
	}
	isRecent := func(name string) bool { return fileNumber(name)+1 >= r.GetCollected() }
	older := slices.DeleteFunc(slices.Collect(maps.Keys(r.GetObsolete())), isRecent)
	obsolete, err := s.listSegments(ctx, older)
	return slices.Concat(records, recent, obsolete), err
}

// deleteGarbage deletes those of the candidates that are neither among the last records up to
// newest, nor part of a file whose name is in used.
func (s *store) deleteGarbage(
	ctx context.Context, candidates []origin.Object, newest uint64, used map[string]bool,
) error {
	var deletes errgroup.Group
	deletes.SetLimit(parallelRequests)
	for _, obj := range candidates {
		number, isRecord := parseRecordKey(obj.Key)
		name, isSegment := fileNameOf(obj.Key)
		if (isRecord && number < oldestKept(newest)) || (isSegment && !used[name]) {
			deletes.Go(func() error { return s.objects.Delete(ctx, origin.Write{Key: obj.Key, Replaces: obj.Version}) })
		}
	}
	return deletes.Wait()
}

// writeHints writes the hints that have become due since the record with the number previous, and
// deletes those that they supersede.
func (s *store) writeHints(ctx context.Context, previous, newest uint64) error {
	for _, interval := range hintIntervals {
		hint := newest - newest%interval
		if hint <= previous {
			continue
		}
		dir := hintLevelDir(interval)
		err := s.objects.Create(ctx, dir+numberPath(hint), nil)
		if err != nil && !errors.Is(err, origin.ErrConflict) {
			return err
		}
		anyVersion := func(origin.Object, string) error { return nil }
		superseded := origin.Write{Key: dir + numberPath(hint-interval), Approve: anyVersion}
		if err := s.objects.Delete(ctx, superseded); err != nil {
			return err
		}
	}
	return nil
}

// markObsolete notes in r that the files with the given names are no longer in use.
func markObsolete(r *kvdv1.StateRecord, names []string) {
	if r.Obsolete == nil {
		r.Obsolete = map[string]uint64{}
	}
	for _, name := range names {
		if len(r.Obsolete) < maxObsolete {
			r.Obsolete[name] = r.GetNumber()
		}
	}
}

// markCollected notes in r that all garbage from before the record with the given number is gone.
func markCollected(r *kvdv1.StateRecord, number uint64) {
	r.Collected = max(r.GetCollected(), number)
	maps.DeleteFunc(r.Obsolete, func(_ string, since uint64) bool { return since < r.GetCollected() })
}

// A collection is one round of deleting garbage.
type collection struct {
	candidates []origin.Object
	// before is the value that StateRecord.collected may have once the round has succeeded.
	before uint64
}

// beginCollection lists the objects that may be garbage.
func (t *leaderTerm) beginCollection(ctx context.Context) (*collection, error) {
	r := t.appended()
	c := &collection{before: oldestKept(r.GetNumber())}
	// An index that no snapshot names yet can still become garbage without becoming obsolete, so
	// later rounds must list it too.
	for id, u := range t.saver.uploads {
		if t.saver.saved.GetIndexes()[id].GetName() != u.name {
			c.before = min(c.before, fileNumber(u.name))
		}
	}
	var err error
	c.candidates, err = t.store.listCandidates(ctx, r)
	return c, err
}

// finishCollection deletes the garbage in the background. The caller must have appended a record
// since beginCollection, which proves that this node was still the leader after the listing.
// Otherwise a deposed leader could delete objects that the next leader has written.
func (t *leaderTerm) finishCollection(c *collection) {
	s := &t.saver
	used := map[string]bool{s.file.GetName(): true}
	for _, file := range s.saved.GetIndexes() {
		used[file.GetName()] = true
	}
	for _, u := range s.uploads {
		used[u.name] = true
	}
	newest := t.appended().GetNumber()
	s.uploading.Go(func() {
		ctx, cancel := context.WithTimeout(t.ctx, 2*t.cfg.LeaseDuration)
		defer cancel()
		// The hints come first, so that no reader has to skip many deleted records.
		err := t.store.writeHints(ctx, t.collected.Load(), newest)
		if err == nil {
			err = t.store.deleteGarbage(ctx, c.candidates, newest, used)
		}
		if err == nil {
			t.collected.Store(c.before)
		} else if ctx.Err() == nil {
			t.cfg.Logger.Warn("failed to delete unused objects of the state; will retry", "err", err)
		}
	})
}
