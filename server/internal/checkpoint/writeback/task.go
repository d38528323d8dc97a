package writeback

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Late requests
//
// A request that times out may still take effect later, and so may the request of a leader that has
// been deposed. Conditions do not prevent that, because a key can return to the state that the
// request expects. For example, a "create if absent" of a completion marker stalls, its retry
// succeeds, and the next change deletes the marker. If the stalled request arrives now, its
// condition holds, and the marker returns without its checkpoint.
//
// kvd assumes that an origin applies a request within Config.RequestLifetime after its sender has
// given up, or never. A node that is suspended for longer than that between recording a request and
// sending it breaks the assumption. The protocol is:
//
//  1. attempt commits an ATTEMPT step before each visible request, so that all later leaders know
//     of the request.
//  2. If the origin answers with an error, attempt commits an ANSWERED step, because that request
//     cannot take effect later. A timeout, a broken connection or a gateway's error
//     (origin.ErrUncertain) is not an answer.
//  3. If the change leaves the queue with an unanswered attempt, the state machine records the time
//     until which the request may still arrive, in the key's OriginState.
//  4. checkLateRequests makes the key's next change wait until that time. Pruning keeps the key's
//     record for as long.
//
// A successor does not have its predecessor's Raft log, and so does not know which requests are in
// flight. Unless the predecessor has stopped cleanly, the successor delays all deletes until a
// request's lifetime has passed since the takeover (see package state).
//
// A multipart upload needs no wait, because a late request cannot complete an upload that has been
// completed or aborted.
//
// Checking the origin afterwards and undoing a late request would avoid the wait, but readers could
// have seen the wrong object in the meantime.

// A task applies one change to the origin.
type task struct {
	*uploaderConfig
	*turn
	queue            fsm.Queue
	steps            *stepLog
	originClock      *originClock
	spans            *spanRecorder
	uploadTimes      *gencache.Cache[uint64, time.Time]
	uploadedIDs      *gencache.Cache[uint64, string]
	serverSideCopies *semaphore.Weighted
	sharedParts      chan struct{}
	conditionWarning *rate.Sometimes
	// checkEarlier returns an error while a change before the given Raft log index cannot be
	// uploaded because its data is lost or on unreachable nodes.
	checkEarlier func(directory string, index uint64) error

	// The dispatcher sets these. stopped is closed once run has returned.
	cancel  context.CancelFunc
	stopped chan struct{}

	// Only the goroutine that executes task.run uses these six fields. change is what the task
	// applies. Until freeze is called, a newer write of the key can replace its value.
	change     *kvdv1.Change
	upload     origin.Upload      // the multipart upload; it has no ID until this task has recorded or resumed one
	parts      []origin.Part      // the upload's parts; a part without a tag has not been sent yet
	resumed    bool               // whether an earlier task has created the upload
	alone      bool               // whether the cluster had only one node when the task began
	inspection *origin.Inspection // made ahead (lookahead.go), until the first attempt

	sent        atomic.Int64 // the number of bytes that the origin has received as parts
	failure     atomic.Pointer[failure]
	isPreparing atomic.Bool // whether the task has begun to work on its parts
	cannotCopy  atomic.Bool // whether a server-side copy of the value has failed
	isNew       atomic.Bool // whether checkNew has found that the origin lacks the key
	// unsettledUntil is when checkLateRequests expects to let the change proceed, or nil.
	unsettledUntil atomic.Pointer[time.Time]
}

// A failure describes a task's latest unsuccessful attempt.
type failure struct {
	err   *kvdv1.ItemError
	began time.Time
	// permanent means that the error does not depend on which object the origin has under the key,
	// as with an invalid key. An operator's permission to overwrite that object would not help.
	permanent bool
}

func (f *failure) isLoss() bool {
	return f.err.GetDetail().GetReason() == kvdv1.ErrorDetail_REASON_VALUE_LOST
}

// run applies the task's change to the origin, retrying each step until it succeeds. It returns
// true once the change has left the upload queue, and false if ctx is done first.
func (t *task) run(ctx context.Context) bool {
	if !t.order.awaitKeys(ctx, t.change) || !t.retry(ctx, t.reload) {
		return false
	}
	if t.change == nil {
		// The change is no longer in the upload queue, because its value has replaced that of an
		// earlier change of the same key. The task of that change uploads it.
		return true
	}
	if t.isLog && !t.awaitDue(ctx) {
		return false
	}
	// Changes must become visible in the origin in order. The parts of an unfinished multipart
	// upload are invisible, so they may be sent before earlier changes have been uploaded.
	// Single-request uploads, deletes and logs instead wait for those changes first. They do so
	// before t.freeze makes their value final, so that a newer write of the key can still replace
	// the queued value, which saves an upload. A file that may be large and new waits only in
	// awaitTurn.
	ahead := t.multipart() && !t.isLog
	t.inspectAhead(ctx)
	if !ahead && t.change.Opened == 0 && !t.order.awaitEarlier(ctx, t.change) {
		return false
	}
	if t.freezesWithAttempt() && t.publishUnfrozen(ctx) {
		return true
	}
	if !t.retry(ctx, t.freeze) {
		return false
	}
	if t.change == nil {
		// The namespace has been dropped, which emptied its upload queue, or publishUnfrozen has
		// finished the change without learning of it.
		return true
	}
	if !t.retry(ctx, t.checkNew) {
		return false
	}
	t.resumeUpload()
	if t.multipart() && !t.retry(ctx, t.prepare) {
		return false
	}
	// Until t.freeze, a newer write of the key could replace the queued value. That write must
	// reach the origin after everything that was committed before it arrived, which may be more
	// than the original write had to wait for. The task therefore always waits at this point, even
	// if it has already waited before t.freeze.
	if !t.awaitTurn(ctx) {
		return false
	}
	t.beginPublishing()
	return t.retry(ctx, t.publish)
}

// reload reads the task's entry in the upload queue into t.change again. It sets t.change to nil if
// the entry has left the queue.
func (t *task) reload(context.Context) error {
	c, err := t.queue.Change(t.index)
	if err == nil {
		t.change = c
	}
	return err
}

// retry calls try with backoff until it succeeds, and stores each error in t.failure for GetBacklog
// to report. It returns false if ctx is done first.
func (t *task) retry(ctx context.Context, try func(context.Context) error) bool {
	delay := backoff.Backoff{Min: minRetryDelay, Max: maxRetryDelay}
	for {
		began := time.Now()
		err := syncutil.Catch(func() error { return try(ctx) })
		if err == nil {
			t.failure.Store(nil)
			return true
		}
		if ctx.Err() != nil {
			return false
		}
		if t.mayGiveUp() {
			return t.commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_DISCARD}) == nil
		}
		if t.isDispensable(err) && t.drop(ctx) == nil {
			t.failure.Store(nil)
			return true
		}
		permanent := errors.Is(err, errSourceLost) || isInvalidKey(err)
		f := &failure{err: t.explain(err), began: began, permanent: permanent}
		reason := f.err.GetDetail().GetReason()
		if last := t.failure.Swap(f); last == nil || last.err.GetDetail().GetReason() != reason {
			t.log.Warn("failed to write to the origin; will retry", "key", t.key(), "err", f.err.GetMessage())
		}
		if !syncutil.Sleep(ctx, delay.Next()) {
			return false
		}
	}
}

// mayGiveUp reports whether a failing task may drop its write from the upload queue. It never may,
// even if the data is lost: later writes would then reach the origin without this one, and could
// mark an incomplete checkpoint as complete. Only a deliberately broken variant for tests returns
// true.
func (t *task) mayGiveUp() bool {
	return chaos.Broken(chaos.LostChangeSkipped) && t.checkEarlier(t.directory, t.index+1) != nil
}

func isInvalidKey(err error) bool {
	return errors.Is(err, origin.ErrInvalidKey) || rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_INVALID_KEY
}

// explain converts an upload's error to the form that flushes and health checks show. It adds a
// remedy to errors that retrying will not end. Every other error gets the reason ORIGIN_UNAVAILABLE
// or NOT_READY, which tell clients and health checks to wait.
func (t *task) explain(err error) *kvdv1.ItemError {
	overwrite := kv.ResolveKeyCommand(t.url, t.key(), "--overwrite")
	discard := kv.ResolveKeyCommand(t.url, t.key(), "--discard")
	refuse := func(reason kvdv1.ErrorDetail_Reason, cause, remedy string) error {
		return rpcerr.New(reason, "%s; %s", cause, remedy)
	}
	switch {
	case errors.Is(err, origin.ErrConflict):
		err = refuse(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, err.Error(),
			"run "+overwrite+" to replace the origin's version, "+
				"or "+discard+" to keep it and drop all queued changes of the key")
	case errors.Is(err, errOutdated):
		err = refuse(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, err.Error(),
			"run "+kv.ResolveLossesCommand(t.url, lossesOf(t.change))+" --rollback to return to what the origin has, "+
				"or "+overwrite+" to upload the change anyway")
	case isInvalidKey(err):
		err = refuse(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, readthrough.ItemError(err).GetMessage(),
			"make room for the name in the origin, or run "+discard)
	case errors.Is(err, errSourceLost):
		err = refuse(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, err.Error(),
			"restore that object, or run "+discard+", which gives up the copy and keeps later writes of the key")
	case errors.Is(err, origin.ErrArchived):
		// The source of a server-side copy is in an archive storage class.
		err = refuse(kvdv1.ErrorDetail_REASON_ORIGIN_ARCHIVED, err.Error(), "or run "+discard)
	case errors.Is(err, origin.ErrFull):
		err = rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_FULL, "%v, and the upload will resume", err)
	case errors.Is(err, origin.ErrOvertaken):
		err = refuse(kvdv1.ErrorDetail_REASON_NOT_READY, err.Error()+", so kvd uploads it again",
			"if this goes on, stop the other writer, or run "+discard+" to keep its version")
	case errors.Is(err, origin.ErrNoUpload):
		err = refuse(kvdv1.ErrorDetail_REASON_NOT_READY, err.Error()+", so kvd begins another",
			"if this goes on, check what aborts the bucket's uploads, or run "+discard+" to give up the change")
	case errors.Is(err, origin.ErrDenied), errors.Is(err, origin.ErrMisconfigured):
		// No setting of the bucket or the nodes may help, as if the object is under a legal hold.
		err = fmt.Errorf("%w; if the origin will never accept this change, copy what you need, and run %s",
			err, discard)
	case errors.Is(err, origin.ErrUnavailable) && isStale(t.change, t.clock.Now()):
		// A service can also keep failing the requests for one key.
		err = fmt.Errorf("%w; if the origin fails only this change, copy what you need, and run %s", err, discard)
	case errors.Is(err, fsm.ErrValueLost):
		err = rpcerr.New(kvdv1.ErrorDetail_REASON_VALUE_LOST, "upload %q: %v", t.key(), err)
	}
	item := readthrough.ItemError(err)
	if !needsOperator(item) && item.GetDetail().GetReason() != kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE {
		item.Detail = &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_READY}
	}
	return item
}

// prepare uploads and assembles a value's parts, unless an earlier attempt has already completed the
// multipart upload.
func (t *task) prepare(ctx context.Context) error {
	t.isPreparing.Store(true)
	if version, err := t.completedVersion(ctx); version != "" || err != nil {
		return err
	}
	if err := t.inspectDuringCopy(ctx, t.uploadParts); err != nil {
		return err
	}
	return t.checkUpload(t.origin.Assemble(ctx, t.upload, t.parts))
}

// completedVersion returns the version of the origin's object if the change's multipart upload has
// already been completed, for example by an earlier leader. Otherwise it returns "".
func (t *task) completedVersion(ctx context.Context) (version string, err error) {
	if t.change.UploadId == "" {
		return "", nil
	}
	current, writeID, err := inspect(ctx, t.origin, t.key())
	if !origin.SameWrite(writeID, t.write().ID) {
		return "", err
	}
	return string(current.Version), nil
}

// inspect returns the state of a key in the origin, and the write ID that is stored with its
// object. The state has an empty version if there is no object.
func inspect(ctx context.Context, o Origin, key string) (*kvdv1.OriginState, string, error) {
	obj, writeID, err := o.Inspect(ctx, key)
	switch {
	case errors.Is(err, origin.ErrNotFound), errors.Is(err, origin.ErrInvalidKey):
		return &kvdv1.OriginState{}, "", nil
	case err != nil:
		return nil, "", err
	}
	return stateOf(obj), writeID, nil
}

func stateOf(obj origin.Object) *kvdv1.OriginState {
	return &kvdv1.OriginState{Version: []byte(obj.Version), Size: obj.Size, ModifiedUnixMs: readthrough.ModTime(obj)}
}

// write returns the key, write ID and attributes with which the queued change is sent to the
// origin. The caller sets Approve, which decides whether the existing object may be replaced.
func (t *task) write() origin.Write {
	id := t.spans.writeID(t.change, t.isNew.Load())
	attributes := t.attributes()
	return origin.Write{
		Key:         t.key(),
		ID:          id,
		Source:      t.sourceName(),
		CopiesParts: len(t.change.Stub) > 0 || (t.isCopy() && !t.cannotCopy.Load()),
		ContentType: attributes.ContentType,
		Metadata:    t.metadata(),
		Headers:     attributes.Headers,
		ClassDropped: func(class string) {
			t.log.Warn("the origin does not have the storage class, so the object gets the bucket's default",
				"key", t.key(), "class", class)
		},
		ConditionDropped: func() {
			t.conditionWarning.Do(func() {
				t.log.Warn("the origin rejects conditional writes, so kvd may overwrite a change that another program " +
					"makes to an object at the same moment; let only kvd write to the origin")
			})
		},
		PartsDeleted: func() {
			t.log.Warn("the origin keeps the parts of uploads, so kvd deletes them; " +
				"turn off the bucket's soft delete, which charges for deleted objects")
		},
	}
}

// sourceName returns the key in the origin that the value was copied from, or "".
func (t *task) sourceName() string {
	if len(t.change.SourceKey) == 0 {
		return ""
	}
	return string(layout.WriteBackName(t.change.SourceKey))
}

// isCopy reports whether the origin may be able to copy the value from the object of another key.
func (t *task) isCopy() bool {
	c := t.change
	return c.Size > 0 && (c.SourceIndex != 0 || (fsm.IsDetached(c.SourceKey) && len(c.ValueId) > 0))
}

// multipart reports whether the value is sent to the origin as a multipart upload. That is so even
// for a value that fits in one part, if its data may be on another node. That node can send a part
// directly and at once, whereas a plain put must come from the leader and wait for earlier writes.
// A value of one part accepts that cost only to keep its hash (hashNeedsPut).
func (t *task) multipart() bool {
	c := t.change
	switch {
	case t.isCopy(), c.Size > origin.PartSize(c.Size), c.UploadId != "":
		return true
	case c.Attempts > 0:
		// A single-request put of this value has already been sent, and may still take effect. The
		// key's next write waits for such a put to expire, but the state machine skips that wait if
		// this write has a multipart upload ID. The task therefore keeps using single requests, or
		// the late put could overwrite the key's next write.
		return false
	}
	return len(c.ValueId) > 0 && c.Size > 0 && !t.alone && !t.hashNeedsPut()
}

// uploadParts gives the origin all parts of a value that needs a multipart upload. It uses a
// server-side copy if the origin already has the bytes under another key.
func (t *task) uploadParts(ctx context.Context) error {
	if !t.multipart() {
		return nil
	}
	// A value that was copied from another key may be copied within the origin, and a semaphore
	// limits how many such copies run at once. Other uploads need no semaphore, because
	// Cluster.SendPart limits the parts in flight.
	if t.isCopy() {
		weight := min(1+t.change.Size/origin.PartSize(t.change.Size), maxCopyWeight)
		if err := t.serverSideCopies.Acquire(ctx, weight); err != nil {
			return err
		}
		defer t.serverSideCopies.Release(weight)
	}
	if t.upload.ID == "" {
		if err := t.createUpload(ctx); err != nil {
			return err
		}
	}
	if len(t.change.Stub) > 0 {
		return t.checkUpload(t.copyFromStub(ctx))
	}
	source, err := t.queue.UploadedSource(t.change)
	if err != nil {
		return err
	}
	if t.parts == nil && !t.cannotCopy.Load() && source != nil {
		return t.copyParts(ctx, source)
	}
	return t.checkUpload(t.sendParts(ctx))
}

// checkUpload returns err unchanged. If err says that the multipart upload cannot be completed,
// checkUpload makes the next attempt start a new one.
//
// An upload keeps the settings with which it was created, such as its encryption key. If the origin
// refuses one that an earlier leader has created, an operator may have corrected those settings
// since, so that upload is replaced too.
func (t *task) checkUpload(err error) error {
	isRefusal := errors.Is(err, origin.ErrDenied) || errors.Is(err, origin.ErrMisconfigured)
	mayBeOutdated := t.resumed && isRefusal && !errors.Is(err, origin.ErrCredentials)
	if errors.Is(err, origin.ErrNoUpload) || errors.Is(err, origin.ErrOvertaken) || mayBeOutdated {
		t.upload = origin.Upload{}
	}
	return err
}

// createUpload starts a multipart upload and records its ID in the Raft log. It first aborts the
// upload that was recorded before, if any, which also keeps an earlier leader from completing that
// one.
func (t *task) createUpload(ctx context.Context) error {
	if err := t.abortLogged(ctx); err != nil {
		return err
	}
	upload, err := t.origin.CreateUpload(ctx, t.write())
	if err != nil {
		return err
	}
	if err := t.commit(
		ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_SET_UPLOAD_ID, UploadId: upload.ID},
	); err != nil {
		return errors.Join(err, t.origin.Abort(ctx, upload))
	}
	t.upload = upload
	t.resumed = false
	t.parts = nil
	t.sent.Store(0)
	return nil
}

// abortLogged aborts the multipart upload whose ID is recorded in the task's entry in the upload
// queue, if there is one.
func (t *task) abortLogged(ctx context.Context) error {
	c, err := t.queue.Change(t.index)
	if c.GetUploadId() == "" {
		return err
	}
	return t.origin.Abort(ctx, origin.Upload{Key: t.key(), ID: c.UploadId})
}

// copyParts fills the multipart upload by a server-side copy of source. If that fails, it sends the
// parts from the cluster instead.
func (t *task) copyParts(ctx context.Context, source *kvdv1.OriginState) error {
	object := origin.Object{Key: t.sourceName(), Version: string(source.Version), Size: source.Size}
	parts, err := t.origin.CopyParts(ctx, t.upload, object)
	switch {
	case err == nil:
		t.parts = parts
		t.sent.Store(t.change.Size)
		return nil
	case ctx.Err() != nil:
		return err
	}
	// The server-side copy has failed, because the source has changed or the store cannot copy. The
	// cluster has the bytes too, so they are sent to a new multipart upload.
	t.cannotCopy.Store(true)
	if err := t.createUpload(ctx); err != nil {
		return err
	}
	return t.checkUpload(t.sendParts(ctx))
}

// sendParts uploads those parts of the value that the origin does not have yet.
func (t *task) sendParts(ctx context.Context) error {
	m, err := t.manifest()
	if err != nil {
		return err
	}
	size := origin.PartSize(m.Size)
	if t.parts == nil {
		t.parts = divideIntoParts(m.Size)
	}
	record, stopRecording := t.recordParts(ctx)
	defer stopRecording()
	// After a failure, no new part starts, but the parts in flight finish. Each attempt thus makes
	// progress even if the origin fails often.
	var failed atomic.Bool
	var g errgroup.Group
	g.SetLimit(maxParts)
	reserved := make(chan struct{}, reservedParts)
	for i, p := range t.parts {
		if p.Tag != "" || failed.Load() {
			continue
		}
		release := acquireEither(reserved, t.sharedParts)
		g.Go(func() error {
			defer release()
			part := layout.Compose(layout.ValueID{}, m.Slice(p.Offset, min(size, m.Size-p.Offset)))
			sent, err := t.cluster.SendPart(ctx, t.change, t.upload, p, part)
			if err != nil {
				failed.Store(true)
				return err
			}
			t.parts[i] = sent
			t.sent.Add(part.Size)
			record(sent)
			return nil
		})
	}
	return g.Wait()
}

// acquireEither waits for a unit of one of two semaphores.
func acquireEither(a, b chan struct{}) (release func()) {
	select {
	case a <- struct{}{}:
		return func() { <-a }
	case b <- struct{}{}:
		return func() { <-b }
	}
}

func (t *task) manifest() (layout.Manifest, error) {
	data, err := t.queue.Data(t.change)
	if err != nil {
		return layout.Manifest{}, err
	}
	m, err := layout.DecodeManifest(data)
	if err == nil {
		// The manifest lists the extents of the value, each of which needs the records of its
		// pieces. The background scan for lost data (pieces.Monitor) iterates over those records,
		// so it cannot notice that one is missing. PiecesOf is therefore called only for its error,
		// which reports a missing record.
		_, err = t.shard.PiecesOf(m)
	}
	return m, err
}

// publish makes the task's change visible in the origin, and removes it from the upload queue.
func (t *task) publish(ctx context.Context) error {
	c, err := t.queue.Change(t.index)
	if c == nil {
		// If err is nil, the change is no longer in the upload queue, so nothing is left to do.
		// That happens if an earlier call of publish got an error from the Raft proposal that
		// removes the queue entry, but the proposal was committed anyway.
		return err
	}
	if c.Version != t.change.Version {
		return errNotFrozen
	}
	// The task adopts the queue entry that was just read, because since the previous attempt an
	// operator may have allowed it to overwrite a conflicting object in the origin.
	t.change = c
	if origin.IsMarker(t.key()) {
		return t.publishMarker(ctx)
	}
	if err := t.checkLateRequests(ctx); err != nil {
		return err
	}
	var obj origin.Object
	switch {
	case c.Delete:
		return t.delete(ctx)
	case t.multipart():
		obj, err = t.complete(ctx)
	default:
		obj, err = t.put(ctx)
	}
	if err != nil {
		return err
	}
	return t.finish(ctx, obj.Version)
}

// delete applies the task's delete to the origin, and removes it from the upload queue.
//
// The delete that ends a rename is meant only for the version that was moved. If another program
// has replaced that version, its object stays, and no operator is needed: the result is that of a
// write just after the rename. The cluster records the key as absent in the origin, as if the
// delete had succeeded. If it recorded the other program's object instead, the key's next
// conditional change could replace that object without a conflict, although its writer has never
// seen it.
func (t *task) delete(ctx context.Context) error {
	err := t.attempt(ctx, func(w origin.Write) error { return t.origin.Delete(ctx, w) })
	_, replaced := errors.AsType[*origin.ConflictError](err)
	rewritten := errors.Is(err, otherWriterError{})
	if (replaced || rewritten) && t.change.Condition == kvdv1.Change_CONDITION_KNOWN_OR_GONE {
		t.log.Warn("keeping an object that another program has replaced since kvd renamed the earlier version",
			"key", t.key())
		return t.commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_DISCARD, Origin: &kvdv1.OriginState{}})
	}
	if err != nil {
		return err
	}
	return t.finish(ctx, "")
}

// checkLateRequests returns an error while a request for an earlier change of the key got no answer
// and may still take effect in the origin. Such a request could undo this task's change. For a
// delete, that includes any request of the cluster that this one has taken over from.
func (t *task) checkLateRequests(ctx context.Context) error {
	wait, err := t.lateRequestWait(ctx)
	if err != nil {
		return err
	}
	if wait <= 0 || chaos.Broken(chaos.LateRequestIgnored) {
		return nil
	}
	t.unsettledUntil.Store(new(time.Now().Add(wait)))
	// The earlier request was probably lost in an outage of the origin. The wait is reported as
	// part of that outage, so that clients which wait through outages do not give up just before
	// the upload resumes.
	detail := &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE, OriginOutage: true}
	return rpcerr.Detailed(detail,
		"an earlier request for %q may be in flight, and could undo the next one; waiting another %v for it to expire",
		t.key(), wait.Round(time.Second))
}

// lateRequestWait returns how much longer checkLateRequests will fail.
func (t *task) lateRequestWait(ctx context.Context) (time.Duration, error) {
	state, err := t.queue.OriginState(t.storedKey)
	if err != nil {
		return 0, err
	}
	wait := time.UnixMilli(state.GetUnsettledUntilUnixMs()).Sub(t.clock.Now())
	if !t.change.Delete {
		return wait, nil
	}
	inherited, err := t.cluster.DeleteWait(ctx)
	return max(wait, inherited), err
}

// complete completes the change's multipart upload, after sending any missing parts. It sends
// nothing if an earlier attempt has completed the upload already.
func (t *task) complete(ctx context.Context) (obj origin.Object, err error) {
	if t.upload.ID == "" || t.sent.Load() < t.change.Size {
		obj.Version, err = t.completedVersion(ctx)
		if err != nil {
			return obj, err
		}
		if obj.Version != "" {
			// The origin already has this write's object. A previous leader may have completed it
			// under a different upload ID than the one now in the Raft log. The logged upload is
			// aborted, because its parts would otherwise stay in the origin if it is still open.
			return obj, t.abortLogged(ctx)
		}
		if err := t.uploadParts(ctx); err != nil {
			return obj, err
		}
	}
	err = t.attempt(ctx, func(w origin.Write) (err error) {
		obj, err = t.origin.Complete(ctx, w, t.upload, t.parts)
		return err
	})
	return obj, t.checkUpload(err)
}

// put uploads the change's value to the origin in a single request.
func (t *task) put(ctx context.Context) (obj origin.Object, err error) {
	release, err := t.origin.Reserve(ctx, t.key(), int(t.change.Size))
	if err != nil {
		return origin.Object{}, err
	}
	defer release()
	data, err := t.readValue(ctx)
	if err != nil {
		return origin.Object{}, err
	}
	err = t.attempt(ctx, func(w origin.Write) (err error) {
		w.ProbablyNew = t.isProbablyNew()
		obj, err = t.origin.Put(ctx, w, data)
		return err
	})
	if err == nil && t.needsFreezing() {
		// The origin had the object without an attempt, as it can after a recovery. Finishing the change now
		// could drop a newer write that has been merged into it.
		return obj, errNotFrozen
	}
	return obj, err
}

// isProbablyNew reports whether the origin lacked the task's key when the cluster or the writer last
// looked, and nothing has been tried since.
func (t *task) isProbablyNew() bool {
	known, err := t.queue.OriginState(t.storedKey)
	absent := err == nil && known != nil && known.Seen == 0 && len(known.Version) == 0
	return (absent || t.isNew.Load()) && t.change.Attempts == 0 && t.failure.Load() == nil
}

func (t *task) readValue(ctx context.Context) ([]byte, error) {
	// An empty value needs no read, and reading could fail: a value that was copied from an origin
	// object is queued as a reference to that object, without data. Such references reach this
	// function only if they are empty, because all others use a multipart upload.
	if t.change.Size == 0 {
		return nil, nil
	}
	if len(t.change.ValueId) == 0 {
		return t.queue.Data(t.change)
	}
	m, err := t.manifest()
	if err != nil {
		return nil, err
	}
	return t.cluster.Read(ctx, t.change, m)
}

// attempt calls send to make a put, a delete or the completion of a multipart upload visible in the
// origin. Before each request, it checks that no earlier change lacks its data and that the request
// would not wrongly replace another program's object. It then records the request in the Raft log,
// which proves that this node is still the leader, and tells a later leader that the request may be
// in flight.
func (t *task) attempt(ctx context.Context, send func(origin.Write) error) error {
	answered := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_ANSWERED}
	logged := false
	w := t.write()
	w.Inspected = t.inspection
	t.inspection = nil
	w.Approve = func(current origin.Object, writeID string) error {
		if err := t.checkEarlier(t.directory, t.index); err != nil {
			return err
		}
		minGeneration, err := t.cluster.MinUploadGeneration()
		if err != nil {
			return err
		}
		if isOutdated(t.change, minGeneration) {
			return errOutdated
		}
		known, err := t.queue.OriginState(t.storedKey)
		if err != nil {
			return err
		}
		observed := observedObject{scope: t.scope, change: t.change, known: known, current: current, writeID: writeID}
		if err := observed.conflict(t.clock.Now()); err != nil {
			return err
		}
		if err := observed.checkPrecedence(ctx, t.originClock); err != nil {
			return err
		}
		var steps []*kvdv1.WriteBackOp_Step
		if t.needsFreezing() {
			steps = append(steps, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_FREEZE})
		}
		// If logged is set, an earlier call of Approve recorded a request in the Raft log, and
		// origin.Origin is now retrying it. Origin retries only after it got an answer, so that
		// request can no longer take effect. The answer is recorded too, because the key's next
		// write would otherwise wait for the request to expire.
		if logged {
			steps = append(steps, answered)
		}
		steps = append(steps, &kvdv1.WriteBackOp_Step{
			Action:          kvdv1.WriteBackOp_ACTION_ATTEMPT,
			Origin:          stateOf(current),
			ReplacesOutside: observed.isOutside(),
		})
		err = t.commit(ctx, steps...)
		logged = err == nil
		if err == nil && t.needsFreezing() {
			err = t.reloadVersion()
		}
		if err == nil && observed.isOutside() {
			t.log.Info("replacing another program's object in the origin", "key", t.key(), "delete", t.change.Delete)
		}
		return err
	}
	err := send(w)
	if logged && err != nil && !errors.Is(err, origin.ErrUncertain) {
		// The request to the origin has definitely failed, so it cannot take effect later. That is
		// recorded in the Raft log, because the key's next write would otherwise wait for the
		// request to expire. A failure to record it is ignored, because it only causes that
		// needless wait.
		_ = t.commit(ctx, answered)
	}
	return err
}
