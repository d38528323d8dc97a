package writeback

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// Surveys are at least surveyInterval apart, and take at most one part in surveyShare of the time.
	surveyInterval = time.Second
	surveyShare    = 50

	// A value counts as lost once none of a piece's holders has answered for lostAfter, which outlasts a restart.
	lostAfter = pieces.ReplaceAfter

	// maxReaders is the number of readers that can share one survey.
	maxReaders = 256
)

// A survey describes the pieces of a namespace at one time. It is immutable once it has been published.
type survey struct {
	applied uint64 // the log index up to which it has seen all changes
	pieces  *kvdv1.DirtyPieces
	// samples has one piece for each set of holders. It is nil unless all pieces are safe.
	samples map[string]*kvdv1.Piece
	// unserved has the pieces that no node can serve, and since when.
	unserved map[pieceID]time.Time

	queued, clean affected
}

// affected lists the values that need an unserved piece, by ascending Change.Index.
type affected struct {
	waiting []uint64
	lost    []uint64 // those of them that have waited for lostAfter
}

// add lists a value that needs the given pieces, if one of them is unserved. It judges them again, because the
// survey may have seen their records before the copies were confirmed and the value was committed.
func (a *affected) add(index uint64, needed []*kvdv1.Piece, s *survey, judge func(*kvdv1.Piece) pieces.Condition) {
	waits := false
	lost := false
	for _, p := range needed {
		if condition := judge(p); condition >= pieces.Unreachable {
			waits = true
			lost = lost || condition == pieces.Lost || time.Since(s.unservedSince(idOf(p))) >= lostAfter
		}
	}
	if waits {
		a.waiting = append(a.waiting, index)
	}
	if lost {
		a.lost = append(a.lost, index)
	}
}

type pieceID struct {
	upload layout.ValueID
	first  int64 // chunk
}

func idOf(p *kvdv1.Piece) pieceID { return pieceID{layout.ValueID(p.GetUploadId()), p.GetFirstChunk()} }

// watch surveys the pieces, and evicts the clean values that have lost one, until ctx is done.
func (u *uploader) watch(ctx context.Context) {
	timer := time.NewTimer(surveyInterval)
	defer timer.Stop()
	for {
		var readers []chan<- error
		select {
		case <-timer.C:
		case reader := <-u.readers:
			readers = append(readers, reader)
			for len(u.readers) > 0 {
				readers = append(readers, <-u.readers)
			}
		case <-ctx.Done():
			return
		}
		began := time.Now()
		u.survey()
		timer.Reset(max(surveyInterval, surveyShare*time.Since(began)))
		err := u.evictUnserved(ctx, len(readers) > 0)
		if err != nil && ctx.Err() == nil {
			u.log.Info("failed to drop uploaded values that have lost their copies; will retry", "err", err)
		}
		for _, reader := range readers {
			reader <- err
		}
	}
}

// evictForReader returns once the clean values that no node can serve have been evicted.
func (u *uploader) evictForReader(ctx context.Context) error {
	result := make(chan error, 1)
	select {
	case u.readers <- result:
	case <-ctx.Done():
		return ctx.Err()
	}
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// evictUnserved evicts the clean values that are lost or, for a reader, all that no node can serve now.
func (u *uploader) evictUnserved(ctx context.Context, forReader bool) error {
	s := u.surveyed.Load()
	if s == nil {
		return nil
	}
	if forReader {
		return u.evictVersions(ctx, s.clean.waiting)
	}
	return u.evictVersions(ctx, s.clean.lost)
}

// survey publishes a new survey. After a failure, the previous one stays.
func (u *uploader) survey() {
	last := u.surveyed.Load()
	if u.isCurrent(last) {
		return
	}
	s, err := u.surveyPieces(last)
	if err == nil && len(s.unserved) > 0 {
		err = errors.Join(u.surveyQueued(s), u.surveyClean(s))
	}
	if err != nil {
		u.log.Warn("failed to read the records of pieces; will retry", "err", err)
		return
	}
	u.surveyed.Store(s)
}

// isCurrent reports whether s, which may be nil, is known to hold without reading any record.
func (u *uploader) isCurrent(s *survey) bool {
	if s == nil || s.samples == nil || s.applied != u.shard.AppliedIndex() {
		return false
	}
	for _, p := range s.samples {
		if u.cluster.Condition(p) != pieces.Safe {
			return false
		}
	}
	return true
}

// surveyPieces begins the survey that follows last, which may be nil.
func (u *uploader) surveyPieces(last *survey) (*survey, error) {
	s := &survey{
		applied:  u.shard.AppliedIndex(),
		pieces:   &kvdv1.DirtyPieces{},
		samples:  map[string]*kvdv1.Piece{},
		unserved: map[pieceID]time.Time{},
	}
	s.pieces.Through = s.applied
	if u.shard.Usage(u.scope.Namespace).Pieces == 0 {
		return s, nil
	}
	groups := map[string]*kvdv1.DirtyPieces_Group{}
	err := u.shard.ScanPieces(func(p *kvdv1.Piece) bool {
		if p.GetNamespaceId() != u.scope.Namespace || !fsm.Sealed(p) {
			return true
		}
		condition := u.cluster.Condition(p)
		if condition >= pieces.Unreachable {
			s.unserved[idOf(p)] = last.unservedSince(idOf(p))
		}
		holders := syncedHolders(p)
		name := fmt.Sprint(holders)
		if condition != pieces.Safe {
			s.samples = nil
		} else if s.samples != nil {
			s.samples[name] = p
		}
		if !u.queue.Needs(p.GetUploadId()) {
			return true
		}
		if condition != pieces.Safe {
			s.pieces.LackingCopies++
		}
		if groups[name] == nil {
			groups[name] = &kvdv1.DirtyPieces_Group{Holders: holders}
		}
		groups[name].Pieces++
		return true
	})
	for _, name := range slices.Sorted(maps.Keys(groups)) {
		s.pieces.Groups = append(s.pieces.Groups, groups[name])
	}
	return s, err
}

// unservedSince returns when a piece that no node can serve now was first found so. s may be nil.
func (s *survey) unservedSince(id pieceID) time.Time {
	if s != nil {
		if since, ok := s.unserved[id]; ok {
			return since
		}
	}
	return time.Now()
}

// surveyQueued adds the queued changes that need an unserved piece to s.
func (u *uploader) surveyQueued(s *survey) error {
	cannotCopy := map[uint64]bool{}
	for _, t := range u.currentTasks() {
		cannotCopy[t.index] = t.cannotCopy.Load()
	}
	var failure error
	err := u.queue.Scan(0, func(c *kvdv1.Change) bool {
		var needed []*kvdv1.Piece
		needed, failure = u.queue.PiecesToSend(c, !cannotCopy[c.Index])
		s.queued.add(c.Index, needed, s, u.cluster.Condition)
		return failure == nil
	})
	return errors.Join(err, failure)
}

// surveyClean adds the clean values that need an unserved piece to s.
func (u *uploader) surveyClean(s *survey) error {
	var failure error
	err := u.queue.ScanClean(func(c *kvdv1.Change) bool {
		var needed []*kvdv1.Piece
		needed, failure = u.queue.CleanPieces(c)
		s.clean.add(c.Index, needed, s, u.cluster.Condition)
		return failure == nil
	})
	return errors.Join(err, failure)
}
