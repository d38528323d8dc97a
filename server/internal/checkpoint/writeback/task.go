package writeback

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/chaos"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// A task repeats one change in the origin.
type task struct {
	*uploaderConfig
	*turn
	queue  fsm.Queue
	copies *semaphore.Weighted
	// checkEarlier fails while a change before the given index lacks data.
	checkEarlier func(index uint64) error

	// Only run uses these.
	change *kvdv1.Change // its value is final once it is sealed
	upload origin.Upload // has no ID until this task has logged one
	parts  []origin.Part // those without a tag are missing
	alone  bool          // as the cluster was when the task began

	sent       atomic.Int64 // bytes
	failure    atomic.Pointer[failure]
	cannotCopy atomic.Bool // the origin has failed to copy the value from its source
}

// A failure is the outcome of a task's latest try.
type failure struct {
	err   *kvdv1.ItemError
	began time.Time
	// impossible means that the change cannot be made, whatever version of its key the origin has.
	impossible bool
}

func (f *failure) isLoss() bool {
	return f.err.GetDetail().GetReason() == kvdv1.ErrorDetail_REASON_VALUE_LOST
}

// run reports whether the change has left the queue. It returns false only if ctx is done.
func (t *task) run(ctx context.Context) bool {
	if !t.awaitKeys(ctx, t.change.SourceKey) || !t.retry(ctx, t.reload) {
		return false
	}
	if t.change == nil {
		return true // it was merged into an earlier change
	}
	if t.isLog && !t.awaitDue(ctx) {
		return false
	}
	// The parts of a large value have no visible effect, so they go ahead. Any other change stays open to
	// merges for as long as it waits.
	ahead := t.multipart() && !t.isLog
	if !ahead && !t.awaitEarlier(ctx, t.change) {
		return false
	}
	if !t.retry(ctx, t.seal) {
		return false
	}
	if t.change == nil {
		return true // its namespace was dropped
	}
	if t.multipart() && !t.retry(ctx, t.prepare) {
		return false
	}
	// A merge can have added changes to wait for.
	return t.awaitEarlier(ctx, t.change) && t.retry(ctx, t.publish)
}

// reload reads the change again. It sets it to nil if it has left the queue.
func (t *task) reload(context.Context) error {
	c, err := t.queue.Change(t.index)
	if err == nil {
		t.change = c
	}
	return err
}

// seal makes the change's value final.
func (t *task) seal(ctx context.Context) error {
	if t.change.Frozen || t.change.Delete {
		return nil
	}
	if err := t.commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_FREEZE}); err != nil {
		return err
	}
	return t.reload(ctx)
}

// retry calls try until it succeeds. It returns false if ctx is done first.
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
		if chaos.Broken(chaos.LostChangeSkipped) && t.checkEarlier(t.index+1) != nil {
			return t.commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_DISCARD}) == nil
		}
		impossible := errors.Is(err, errSourceLost) || isInvalidKey(err)
		f := &failure{err: t.explain(err), began: began, impossible: impossible}
		reason := f.err.GetDetail().GetReason()
		if last := t.failure.Swap(f); last == nil || last.err.GetDetail().GetReason() != reason {
			if !t.writeThrough || !needsOperator(f.err) {
				t.log.Warn("failed to write to the origin; will retry", "key", t.key(), "err", f.err.GetMessage())
			}
		}
		if !syncutil.Sleep(ctx, delay.Next()) {
			return false
		}
	}
}

func isInvalidKey(err error) bool {
	return errors.Is(err, origin.ErrInvalidKey) || rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_INVALID_KEY
}

// explain adds a remedy to the errors that retrying will not end. The others get one of two reasons,
// by which clients and health checks know to wait.
func (t *task) explain(err error) *kvdv1.ItemError {
	resolve := fmt.Sprintf("kvctl -n %s resolve %q", t.name, t.key())
	refuse := func(reason kvdv1.ErrorDetail_Reason, cause, remedy string) error {
		if t.writeThrough { // the change will be gone before anyone can act
			return rpcerr.New(reason, "%s", cause)
		}
		return rpcerr.New(reason, "%s; %s", cause, remedy)
	}
	switch {
	case errors.Is(err, origin.ErrConflict):
		err = refuse(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, err.Error(),
			"run "+resolve+" with --overwrite to replace the origin's version, "+
				"or with --discard to keep it and drop all queued changes of the key")
	case isInvalidKey(err):
		err = refuse(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, readthrough.ItemError(err).GetMessage(),
			"make room for the name in the origin, or run "+resolve+" --discard")
	case errors.Is(err, errSourceLost):
		err = refuse(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, err.Error(),
			"restore that object, or run "+resolve+" --discard, which gives up the copy and keeps later writes of the key")
	case errors.Is(err, origin.ErrArchived): // the source of a copy
		err = refuse(kvdv1.ErrorDetail_REASON_ORIGIN_ARCHIVED, err.Error(), "or run "+resolve+" --discard")
	case errors.Is(err, origin.ErrFull) && t.writeThrough:
		err = rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_FULL, "%v", err)
	case errors.Is(err, origin.ErrFull):
		err = rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_FULL, "%v, and the upload will resume", err)
	case errors.Is(err, fsm.ErrValueLost):
		err = rpcerr.New(kvdv1.ErrorDetail_REASON_VALUE_LOST, "upload %q: %v", t.key(), err)
	}
	item := readthrough.ItemError(err)
	if !needsOperator(item) && item.GetDetail().GetReason() != kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE {
		item.Detail = &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_READY}
	}
	return item
}

// prepare uploads a value's parts, unless only the record of its completion is missing.
func (t *task) prepare(ctx context.Context) error {
	if version, err := t.landed(ctx); version != "" || err != nil {
		return err
	}
	return t.uploadParts(ctx)
}

// landed returns the version that an earlier leader's multipart upload has made in the origin, or "".
func (t *task) landed(ctx context.Context) (version string, err error) {
	if t.change.UploadId == "" {
		return "", nil
	}
	current, writeID, err := inspect(ctx, t.origin, t.key())
	if writeID != t.write().ID {
		return "", err
	}
	return string(current.Version), nil
}

// inspect returns a key's state in the origin and the ID of the write that made it.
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

// write describes the change to the origin, without a condition.
func (t *task) write() origin.Write {
	id := formatWriteID(t.scope, t.change)
	attributes, _ := layout.DecodeAttributes(t.change.Attributes) // validated before they were stored
	return origin.Write{
		Key:         t.key(),
		ID:          id,
		ContentType: attributes.ContentType,
		Metadata:    attributes.Metadata,
		Headers:     attributes.Headers,
		ClassDropped: func(class string) {
			t.log.Warn("the origin does not have the storage class, so the object gets the bucket's default",
				"key", t.key(), "class", class)
		},
		ConditionDropped: func() {
			t.log.Warn("the origin rejects conditional writes, so kvd may overwrite a change that another program " +
				"makes to an object at the same moment; let only kvd write to the origin")
		},
	}
}

// multipart reports whether the change needs a multipart upload. Even a single part is worth one if
// another node may hold it: the holder sends it, and need not wait for the change's turn.
func (t *task) multipart() bool {
	c := t.change
	isCopy := c.SourceIndex != 0 && c.Size > 0
	switch {
	case isCopy, c.Size > origin.PartSize(c.Size), c.UploadId != "":
		return true
	case c.Attempts > 0:
		return false // an upload ID would hide that a put may still be on its way
	}
	return len(c.ValueId) > 0 && c.Size > 0 && !t.alone
}

// uploadParts gives the origin all parts of a value that needs a multipart upload.
func (t *task) uploadParts(ctx context.Context) error {
	if !t.multipart() {
		return nil
	}
	if t.change.SourceIndex != 0 { // the nodes limit the parts that they send themselves
		if err := t.copies.Acquire(ctx, 1); err != nil {
			return err
		}
		defer t.copies.Release(1)
	}
	if t.upload.ID == "" {
		if err := t.createUpload(ctx); err != nil {
			return err
		}
	}
	if len(t.change.Stub) > 0 {
		return t.checkUpload(t.copyBorrowed(ctx))
	}
	source, err := t.queue.OriginState(t.change.SourceKey)
	if err != nil {
		return err
	}
	if t.parts == nil && !t.cannotCopy.Load() && len(source.GetVersion()) > 0 &&
		source.GetIndex() == t.change.SourceIndex {
		return t.copyParts(ctx, source)
	}
	return t.checkUpload(t.sendParts(ctx))
}

// checkUpload returns err, and makes the next try start a new upload if the origin has lost this one.
func (t *task) checkUpload(err error) error {
	if errors.Is(err, origin.ErrNoUpload) {
		t.upload = origin.Upload{}
	}
	return err
}

// createUpload replaces the logged upload, if any. Aborting that also keeps an earlier leader from
// completing it.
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
	t.parts = nil
	t.sent.Store(0)
	return nil
}

func (t *task) abortLogged(ctx context.Context) error {
	c, err := t.queue.Change(t.index)
	if c.GetUploadId() == "" {
		return err
	}
	return t.origin.Abort(ctx, origin.Upload{Key: t.key(), ID: c.UploadId})
}

func (t *task) copyParts(ctx context.Context, source *kvdv1.OriginState) error {
	name := string(layout.WrittenName(t.change.SourceKey))
	parts, err := t.origin.CopyParts(ctx, t.upload,
		origin.Object{Key: name, Version: string(source.Version), Size: source.Size})
	switch {
	case err == nil:
		t.parts = parts
		t.sent.Store(t.change.Size)
		return nil
	case ctx.Err() != nil:
		return err
	}
	// The source may have changed, or the store may be unable to copy. The cluster has the bytes.
	t.cannotCopy.Store(true)
	if err := t.createUpload(ctx); err != nil {
		return err
	}
	return t.checkUpload(t.sendParts(ctx))
}

// sendParts uploads the parts that are missing.
func (t *task) sendParts(ctx context.Context) error {
	m, err := t.manifest()
	if err != nil {
		return err
	}
	size := origin.PartSize(m.Size)
	if t.parts == nil {
		for offset := int64(0); offset < m.Size; offset += size {
			t.parts = append(t.parts, origin.Part{Number: len(t.parts) + 1, Offset: offset})
		}
	}
	// A failure lets the parts in flight finish, so that an origin that fails now and then still gets all.
	var failed atomic.Bool
	var g errgroup.Group
	g.SetLimit(maxParts)
	for i, p := range t.parts {
		if p.Tag != "" || failed.Load() {
			continue
		}
		g.Go(func() error {
			part := layout.Compose(layout.ValueID{}, m.Slice(p.Offset, min(size, m.Size-p.Offset)))
			sent, err := t.cluster.SendPart(ctx, t.index, t.upload, p, part)
			if err != nil {
				failed.Store(true)
				return err
			}
			t.parts[i] = sent
			t.sent.Add(part.Size)
			return nil
		})
	}
	return g.Wait()
}

func (t *task) manifest() (layout.Manifest, error) {
	data, err := t.queue.Data(t.change)
	if err != nil {
		return layout.Manifest{}, err
	}
	m, err := layout.DecodeManifest(data)
	if err == nil {
		_, err = t.shard.PiecesOf(m) // no survey finds a piece whose record is missing
	}
	return m, err
}

// publish makes the change visible in the origin and removes it from the queue.
func (t *task) publish(ctx context.Context) error {
	c, err := t.queue.Change(t.index)
	if c == nil {
		return err // an earlier try has finished without learning so
	}
	t.change = c // an operator may have removed its condition
	if origin.IsMarker(t.key()) {
		return t.publishMarker(ctx)
	}
	if err := t.checkSettled(); err != nil {
		return err
	}
	var obj origin.Object
	switch {
	case c.Delete:
		err = t.attempt(ctx, func(w origin.Write) error { return t.origin.Delete(ctx, w) })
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

// checkSettled fails while a request for an earlier change of the key may still arrive.
func (t *task) checkSettled() error {
	state, err := t.queue.OriginState(t.storedKey)
	if err != nil {
		return err
	}
	wait := time.UnixMilli(state.GetUnsettledUntilUnixMs()).Sub(t.clock.Now())
	if wait <= 0 || chaos.Broken(chaos.LateRequestIgnored) {
		return nil
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE,
		"an earlier request for %q got no answer, and could still undo the next one; waiting another %v for it to expire",
		t.key(), wait.Round(time.Second))
}

func (t *task) complete(ctx context.Context) (obj origin.Object, err error) {
	if t.upload.ID == "" || t.sent.Load() < t.change.Size {
		obj.Version, err = t.landed(ctx)
		if err != nil {
			return obj, err
		}
		if obj.Version != "" {
			return obj, t.abortLogged(ctx) // the object may have come from an upload before the logged one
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

func (t *task) put(ctx context.Context) (obj origin.Object, err error) {
	release, err := t.origin.Reserve(ctx, int(t.change.Size))
	if err != nil {
		return origin.Object{}, err
	}
	defer release()
	data, err := t.readValue(ctx)
	if err != nil {
		return origin.Object{}, err
	}
	err = t.attempt(ctx, func(w origin.Write) (err error) {
		obj, err = t.origin.Put(ctx, w, data)
		return err
	})
	return obj, err
}

func (t *task) readValue(ctx context.Context) ([]byte, error) {
	if t.change.Size == 0 { // the only size with which a stub is not copied
		return nil, nil
	}
	if len(t.change.ValueId) == 0 {
		data, err := t.queue.Data(t.change)
		return data, err
	}
	m, err := t.manifest()
	if err != nil {
		return nil, err
	}
	return t.cluster.Read(ctx, m)
}

// attempt makes a write that has a visible effect, and logs each of its requests first. The entry proves
// that this node still leads, and tells its successor that the request may be on its way.
func (t *task) attempt(ctx context.Context, send func(origin.Write) error) error {
	answered := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_ANSWERED}
	logged := false
	w := t.write()
	w.Approve = func(current origin.Object, writeID string) error {
		if err := t.checkEarlier(t.index); err != nil {
			return err
		}
		known, err := t.queue.OriginState(t.storedKey)
		if err != nil {
			return err
		}
		f := finding{scope: t.scope, change: t.change, known: known, current: current, writeID: writeID}
		if err := f.conflict(t.clock.Now()); err != nil {
			return err
		}
		var steps []*kvdv1.WriteBackOp_Step
		if logged { // an origin repeats only the requests that were answered
			steps = append(steps, answered)
		}
		steps = append(steps, &kvdv1.WriteBackOp_Step{
			Action:          kvdv1.WriteBackOp_ACTION_ATTEMPT,
			Origin:          stateOf(current),
			ReplacesOutside: f.isOutside(),
		})
		err = t.commit(ctx, steps...)
		logged = err == nil
		if logged && f.isOutside() {
			t.log.Info("replacing another program's object in the origin", "key", t.key(), "delete", t.change.Delete)
		}
		return err
	}
	err := send(w)
	if logged && err != nil && !errors.Is(err, origin.ErrUncertain) {
		// If this entry is lost, the key's next change only waits longer than it needs to.
		_ = t.commit(ctx, answered)
	}
	return err
}

func (t *task) finish(ctx context.Context, version string) error {
	state := &kvdv1.OriginState{Version: []byte(version), Size: t.change.Size, ModifiedUnixMs: t.change.UnixMs}
	if err := t.commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_FINISH, Origin: state}); err != nil {
		return err
	}
	t.uploadedBytes.Add(float64(t.change.Size))
	return nil
}

func (t *task) commit(ctx context.Context, steps ...*kvdv1.WriteBackOp_Step) error {
	for _, step := range steps {
		step.Index = t.index
	}
	return t.cluster.Commit(ctx, steps...)
}
