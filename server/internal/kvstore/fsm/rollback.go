package fsm

import (
	"bytes"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// Rollback
//
// A rollback discards some lost changes and their dependents, which are the changes that wait for
// them (order.go). Those were acknowledged, so no client that was open before may make another change
// if its directory contains one of their keys: it could be the completion marker of discarded files.
//
// One log entry discards the changes and records their keys (losses.go), so a crash can neither leave
// a marker queued without its files nor hide the loss. Each put or delete of a write-back key carries
// its client's directory and the number of the latest rollback that the client knows of, and is
// compared with the record when it is applied. A change that was already on its way is thus refused
// as well. server/internal/state/timeline.go has the overview.

// auxLosses is the kind of the auxiliary record that maps a layout.WatermarkKey to Losses.
const auxLosses = 'B'

// A lossCache saves decoding a namespace's record of losses for every write. An entry is used only if
// the stored bytes are the same, so none ever needs to be invalidated. The zero value is empty.
type lossCache struct {
	entries sync.Map // namespace ID -> decodedLosses
}

type decodedLosses struct {
	encoded []byte
	losses  Losses
}

func (c *lossCache) load(r stateReader, namespace uint32) (Losses, error) {
	encoded, ok, err := r.GetAux(auxLosses, layout.WatermarkKey(namespace))
	if !ok {
		return Losses{}, err
	}
	entry, _ := c.entries.Load(namespace)
	if cached, ok := entry.(decodedLosses); ok && bytes.Equal(cached.encoded, encoded) {
		return cached.losses, nil
	}
	losses := Losses{&kvdv1.Losses{}}
	if err := decodeRecord(encoded, losses.Losses); err != nil {
		return Losses{}, err
	}
	c.entries.Store(namespace, decodedLosses{bytes.Clone(encoded), losses})
	return losses, nil
}

func saveLosses(b *engine.Batch, namespace uint32, losses Losses) error {
	return putRecord(b, auxLosses, layout.WatermarkKey(namespace), losses.Losses)
}

// Losses returns the namespace's record of discarded keys.
func (q Queue) Losses() (Losses, error) { return q.shard.losses.load(q.shard.Store, q.namespace) }

// A Rollback lists the queued changes that a rollback concerns, in order.
type Rollback struct {
	// Discarded has the lost changes and their dependents, and Through is their highest version.
	Discarded []*kvdv1.Change
	Through   uint64
	// Earlier has the log indexes of the other changes of the same keys. The rollback must wait until
	// those have left the queue, because a key can revert only to what the origin has.
	Earlier []uint64
}

// PlanRollback describes the rollback of the changes with the given sorted log indexes.
func (q Queue) PlanRollback(lost []uint64) (Rollback, error) {
	return planRollback(q.shard.Store, q.namespace, lost)
}

func planRollback(r auxScanner, namespace uint32, lost []uint64) (plan Rollback, err error) {
	if len(lost) == 0 {
		return plan, nil
	}
	var discarded ChangeSet
	// The uploader also holds back the changes that were concurrent with a lost one, unless that is a
	// log. They are discarded too, since the rollback could otherwise wait for them forever.
	var heldBack []string         // directories
	kept := map[string][]uint64{} // by key
	err = scanChanges(r, auxChange, namespace, 0, func(c *kvdv1.Change) bool {
		key := string(c.Key)
		_, isLost := slices.BinarySearch(lost, c.Index)
		isHeldBack := slices.ContainsFunc(heldBack, func(directory string) bool {
			return objecturl.Overlap(directory, string(c.Directory)) || chaos.Broken(chaos.RollbackUnbounded)
		})
		if !isLost && !isHeldBack && !discarded.Blocks(c) {
			kept[key] = append(kept[key], c.Index)
			return true
		}
		if isLost && !c.Log && !slices.Contains(heldBack, string(c.Directory)) {
			heldBack = append(heldBack, string(c.Directory))
		}
		if isLost || !chaos.Broken(chaos.RollbackIntransitive) {
			discarded.Add(c)
		}
		plan.Discarded = append(plan.Discarded, c)
		plan.Through = max(plan.Through, c.Version)
		plan.Earlier = append(plan.Earlier, kept[key]...)
		delete(kept, key)
		return true
	})
	slices.Sort(plan.Earlier)
	return plan, err
}

// rollBack applies an ACTION_ROLLBACK. It does nothing if the changes are no longer those that the
// leader has seen, since that has not stopped the uploads of any others.
func (s *Shard) rollBack(b *engine.Batch, index uint64, op *kvdv1.WriteBackOp, step *kvdv1.WriteBackOp_Step) error {
	namespace := op.GetNamespaceId()
	plan, err := planRollback(b, namespace, step.GetLost())
	if err != nil || len(plan.Discarded) == 0 || len(plan.Earlier) > 0 || plan.Through > step.GetIndex() {
		return err
	}
	for _, c := range plan.Discarded {
		discard := &kvdv1.WriteBackOp_Step{
			Action: kvdv1.WriteBackOp_ACTION_DISCARD,
			Index:  c.Index,
			Origin: step.GetOrigins()[c.Index],
		}
		if err := s.applyStep(b, index, op, discard); err != nil {
			return err
		}
	}
	return s.recordRollback(b, namespace, plan.Discarded)
}

// recordRollback adds the keys of changes that have just been discarded to the record of losses.
func (s *Shard) recordRollback(b *engine.Batch, namespace uint32, discarded []*kvdv1.Change) error {
	byKey := map[string][]*kvdv1.Change{}
	for _, c := range discarded {
		byKey[string(c.Key)] = append(byKey[string(c.Key)], c)
	}
	var unresolved, resolved []*kvdv1.Loss
	for _, c := range discarded {
		changes := byKey[string(c.Key)]
		if c != changes[len(changes)-1] {
			continue
		}
		loss := &kvdv1.Loss{Key: layout.WriteBackName(c.Key), Directory: c.Directory}
		for _, earlier := range changes {
			if len(earlier.Directory) < len(loss.Directory) { // both contain the key
				loss.Directory = earlier.Directory
			}
		}
		reverted, _, _, err := statWithManifest(b, namespace, c.Key)
		switch {
		case err != nil:
			return err
		case c.Delete && IsTombstone(reverted):
			// The key is absent, as its writer left it. Nobody would replace such a temporary file.
			resolved = append(resolved, loss)
		default:
			unresolved = append(unresolved, loss)
		}
	}
	losses, err := s.losses.load(b, namespace)
	if err != nil {
		return err
	}
	return saveLosses(b, namespace, losses.withRollback(unresolved, resolved))
}

// resolveReplaced resolves the loss of a key if c, which has reached the origin, replaces it as a
// whole.
func (s *Shard) resolveReplaced(b *engine.Batch, namespace uint32, c *kvdv1.Change) error {
	if buildsOnOldValue(c) && !chaos.Broken(chaos.AppendResolvesLoss) {
		return nil
	}
	name := layout.WriteBackName(c.Key)
	return s.resolveLosses(b, namespace, func(loss *kvdv1.Loss) bool {
		return !isSummary(loss) && bytes.Equal(loss.Key, name)
	})
}

// buildsOnOldValue reports whether c may be an append to its key or an edit of it. See conditionOf.
func buildsOnOldValue(c *kvdv1.Change) bool {
	if c.Delete || c.Condition == kvdv1.Change_CONDITION_UNTIL_STALE {
		return false
	}
	return c.Condition != kvdv1.Change_CONDITION_KNOWN || c.Log || bytes.Equal(c.SourceKey, c.Key)
}

// acknowledgeLosses resolves the losses under a prefix.
func (s *Shard) acknowledgeLosses(b *engine.Batch, namespace uint32, prefix []byte) error {
	return s.resolveLosses(b, namespace, func(loss *kvdv1.Loss) bool { return isUnder(loss, prefix) })
}

func (s *Shard) resolveLosses(b *engine.Batch, namespace uint32, matches func(*kvdv1.Loss) bool) error {
	losses, err := s.losses.load(b, namespace)
	if err != nil || !slices.ContainsFunc(losses.GetUnresolved(), matches) {
		return err
	}
	next := losses.withResolved(matches)
	if chaos.Broken(chaos.ResolvedLossForgotten) {
		next.Resolved = nil
	}
	return saveLosses(b, namespace, next)
}

// restoreLosses applies an ACTION_RESTORE_LOSSES.
func (s *Shard) restoreLosses(b *engine.Batch, index uint64, namespace uint32, step *kvdv1.WriteBackOp_Step) error {
	losses, err := s.losses.load(b, namespace)
	if err != nil || step.GetIndex() == losses.GetRestoredSnapshot() {
		return err
	}
	next := losses.union(Losses{step.GetLosses()})
	next.RestoredSnapshot = step.GetIndex()
	if err := saveLosses(b, namespace, next); err != nil {
		return err
	}
	// The record is deleted with the watermark's key, which must therefore exist.
	return s.advanceWatermark(b, index, namespace)
}

// A TimelineWrite is a put or delete of a write-back key, with what it says about its client.
type TimelineWrite interface {
	GetKey() []byte
	GetDirectory() []byte
	GetLastRollback() uint64
	GetGateway() bool
}

// Forbidding returns the losses because of which w must be refused.
func (l Losses) Forbidding(w TimelineWrite) []*kvdv1.Loss {
	if w.GetGateway() {
		return l.UnresolvedAround(layout.WriteBackName(w.GetKey()))
	}
	if chaos.Broken(chaos.FencedByKey) {
		return l.Since(w.GetLastRollback(), layout.WriteBackName(w.GetKey()))
	}
	return l.Since(w.GetLastRollback(), w.GetDirectory())
}

// unlessRefused calls write and returns its result, unless a loss forbids op, or its client may have
// lost its file locks.
func (s *Shard) unlessRefused(
	b *engine.Batch, op sequencedWrite, write func() (WriteResult, error),
) (WriteResult, error) {
	if layout.IsWriteBackKey(op.GetKey()) {
		losses, err := s.losses.load(b, op.GetNamespaceId())
		if err != nil {
			return WriteResult{}, err
		}
		// Such a timeline is that of a dropped namespace, and the next rollbacks would not fence it.
		isForeign := op.GetLastRollback() > losses.GetLastRollback()
		if isForeign || len(losses.Forbidding(op)) > 0 {
			return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_ROLLED_BACK}, nil
		}
	}
	return unlessFenced(b, op, write)
}
