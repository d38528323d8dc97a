package writeback

import (
	"context"
	"errors"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
)

// # Freezing a value
//
// Until a change is frozen, the state machine can merge a newer write of the key into it. The value must be
// final before the origin gets any of it, so a task normally commits a FREEZE step before it reads the value.
//
// A small value is rarely replaced in the moment before its upload. Its task therefore reads the value first, and
// freezes it in the log entry that records the attempt. It sends the request only if the frozen change still has
// the version that it has read. Otherwise it starts over in the normal way, so a key that is rewritten without
// pause is still uploaded.

// errNotFrozen means that a task must freeze its change before it goes on.
var errNotFrozen = errors.New("the queued value may have been replaced")

// freeze records in the Raft log that the queued value is final.
func (t *task) freeze(ctx context.Context) error {
	if !t.needsFreezing() {
		return nil
	}
	if err := t.commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_FREEZE}); err != nil {
		return err
	}
	return t.reload(ctx)
}

func (t *task) needsFreezing() bool { return !t.change.Frozen && !t.change.Delete }

// freezesWithAttempt reports whether the task's change is a small put that no newer write is likely to replace.
func (t *task) freezesWithAttempt() bool {
	c := t.change
	isInline := len(c.ValueId) == 0 && len(c.Stub) == 0
	return t.needsFreezing() && isInline && !t.multipart() && !c.Log && c.Next == 0 && !origin.IsMarker(t.key())
}

// publishUnfrozen makes one attempt to publish a change that has its turn, and that freezesWithAttempt. The
// error is dropped, because it may concern a value that has been replaced. The task then takes the normal
// steps, which report any error that recurs.
func (t *task) publishUnfrozen(ctx context.Context) (finished bool) {
	t.beginPublishing()
	return syncutil.Catch(func() error { return t.publish(ctx) }) == nil
}

// reloadVersion is like reload, but returns errNotFrozen instead if the change has left the queue or has another value.
func (t *task) reloadVersion() error {
	c, err := t.queue.Change(t.index)
	switch {
	case err != nil:
		return err
	case c.GetVersion() != t.change.Version:
		return errNotFrozen
	}
	t.change = c
	return nil
}
