package writeback

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/cache"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// maxClockLead is how far ahead of the cluster's clock an object's time can be and still be believed.
const maxClockLead = time.Minute

// A task repeats one change in the origin.
type task struct {
	*uploaderConfig
	queue   fsm.Queue
	staging *semaphore.Weighted
	change  *kvdv1.Change // as it was when the task began

	// The channels are closed when a change has left the queue.
	done         chan struct{}
	predecessors []<-chan struct{}
	source       <-chan struct{} // nil unless the value is a copy of a queued one

	// Only run uses these.
	upload     origin.Upload // has no ID until this task has logged one
	parts      []origin.Part // those without a tag are missing
	cannotCopy bool

	sent    atomic.Int64 // bytes
	failure atomic.Pointer[failure]
}

// A failure is the outcome of a task's latest try.
type failure struct {
	err   *kvdv1.ItemError
	began time.Time
	// invalidKey means that the origin cannot store the key, whatever version it has.
	invalidKey bool
}

func (t *task) key() string { return string(layout.WrittenName(t.change.Key)) }

// run reports whether the change has left the queue. It returns false only if ctx is done.
func (t *task) run(ctx context.Context) bool {
	// Directory markers stay in the cluster: listings of an origin omit them, and a file system has no
	// place for them.
	if strings.HasSuffix(t.key(), "/") {
		return await(ctx, t.predecessors...) && t.retry(ctx, func(ctx context.Context) error { return t.finish(ctx, "") })
	}
	return await(ctx, t.source) && t.retry(ctx, t.prepare) && await(ctx, t.predecessors...) && t.retry(ctx, t.publish)
}

// await waits until the channels that are not nil are closed. It returns false if ctx is done first.
func await(ctx context.Context, channels ...<-chan struct{}) bool {
	for _, c := range channels {
		if c == nil {
			continue
		}
		select {
		case <-c:
		case <-ctx.Done():
			return false
		}
	}
	return true
}

// retry calls try until it succeeds. It returns false if ctx is done first.
func (t *task) retry(ctx context.Context, try func(context.Context) error) bool {
	for delay := minRetryDelay; ; delay = min(2*delay, maxRetryDelay) {
		began := time.Now()
		err := syncutil.Catch(func() error { return try(ctx) })
		if err == nil {
			t.failure.Store(nil)
			return true
		}
		if ctx.Err() != nil {
			return false
		}
		f := &failure{err: t.explain(err), began: began, invalidKey: isInvalidKey(err)}
		reason := f.err.GetDetail().GetReason()
		if last := t.failure.Swap(f); last == nil || last.err.GetDetail().GetReason() != reason {
			t.log.Warn("failed to write to the origin; will retry", "key", t.key(), "err", f.err.GetMessage())
			if reason == kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT {
				t.conflicts.Inc()
			}
		}
		if !syncutil.Sleep(ctx, delay) {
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
	switch {
	case errors.Is(err, origin.ErrConflict):
		err = rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT,
			"%v; run %s with --overwrite to replace the origin's version, or with --discard to keep it", err, resolve)
	case isInvalidKey(err):
		err = rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT,
			"%s; make room for the name in the origin, or run %s --discard", cache.ItemError(err).GetMessage(), resolve)
	case errors.Is(err, origin.ErrFull):
		err = rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_FULL, "%v, and the upload will resume", err)
	case errors.Is(err, fsm.ErrValueLost):
		err = rpcerr.New(kvdv1.ErrorDetail_REASON_CORRUPT, "upload %q: %v; run %s --discard, but first copy whatever the "+
			"later changes delete or replace in the origin, because they will then proceed without it", t.key(), err, resolve)
	}
	item := cache.ItemError(err)
	if !needsOperator(item) && item.GetDetail().GetReason() != kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE {
		item.Detail = &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_READY}
	}
	return item
}

// prepare does what has no visible effect, and therefore need not wait for earlier changes.
func (t *task) prepare(ctx context.Context) error {
	if t.change.Previous == 0 { // otherwise that change leaves the state
		if _, err := t.expected(ctx); err != nil {
			return err
		}
	}
	// Do not upload the parts again if only the record of their completion is missing.
	if version, err := t.landed(ctx, t.change); version != "" || err != nil {
		return err
	}
	return t.stage(ctx)
}

// expected returns the state in which the change must find the origin. For a key that has not been
// written before, that is what its readers saw. It is logged, so that a refresh cannot end a conflict.
func (t *task) expected(ctx context.Context) (*kvdv1.OriginState, error) {
	if state, err := t.queue.OriginState(t.change.Key); state != nil || err != nil {
		return state, err
	}
	d, err := t.cluster.Describe(ctx, t.key())
	if err != nil {
		return nil, err
	}
	state := &kvdv1.OriginState{Version: []byte(d.Version), Size: d.Size, ModifiedUnixMs: d.ModTime}
	if !t.meansToReplace(d) {
		state, err = t.earlierWrite(ctx)
		if err != nil {
			return nil, err
		}
	}
	if err := t.commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_LEARN, Origin: state}); err != nil {
		return nil, err
	}
	return t.queue.OriginState(t.change.Key)
}

// meansToReplace reports whether the writer can have known of an object. The cluster may have learned of
// it only after the write.
func (t *task) meansToReplace(d layout.Description) bool {
	if seen := t.change.UnwrittenVersion; seen != 0 {
		return seen == t.scope.Manifest([]byte(t.key()), d.Version, d.Size).ID.ObjectVersion()
	}
	return d.ModTime <= t.change.UnixMs || d.ModTime > t.clock.Now().Add(maxClockLead).UnixMilli()
}

// earlierWrite returns the key's state in the origin if an earlier change has made it, and this change can
// have followed it. That change's record may have been pruned after the writer saw it, or its time may
// look wrong to the writer's clock. Any other object gets the empty state, which makes it a conflict.
func (t *task) earlierWrite(ctx context.Context) (*kvdv1.OriginState, error) {
	current, writeID, err := inspect(ctx, t.origin, t.key())
	if err != nil {
		return nil, err
	}
	index, own := t.indexOf(writeID)
	seen := t.change.UnwrittenVersion
	if own && index < t.change.Index && (seen == 0 || seen == index) {
		return current, nil
	}
	return &kvdv1.OriginState{}, nil
}

// landed returns the version that an earlier attempt at c has made in the origin, or "".
func (t *task) landed(ctx context.Context, c *kvdv1.Change) (version string, err error) {
	if c.Attempts == 0 || c.Delete {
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
	return &kvdv1.OriginState{Version: []byte(obj.Version), Size: obj.Size, ModifiedUnixMs: cache.ModTime(obj)}, writeID, nil
}

// write describes the change to the origin, without a condition.
func (t *task) write() origin.Write {
	id := fmt.Sprintf(writeIDFormat, t.keyTag(), t.change.Index, t.change.UnixMs)
	attributes, _ := layout.DecodeAttributes(t.change.Attributes) // validated before they were stored
	return origin.Write{Key: t.key(), ID: id, ContentType: attributes.ContentType, Metadata: attributes.Metadata}
}

// writeIDFormat joins a key's tag and a change's index and time. The time tells apart changes that get the
// same index before and after a recovery from quorum loss.
const writeIDFormat = "%x-%d-%d"

// keyTag identifies the key, its namespace and the cluster. Hashing keeps the seed secret.
func (t *task) keyTag() []byte {
	sum := sha256.Sum256(fmt.Appendf(nil, "%d %d %s", t.scope.Seed, t.scope.Namespace, t.key()))
	return sum[:16]
}

// indexOf returns the index of the change with a write ID, and whether that was a change of this key.
func (t *task) indexOf(writeID string) (index uint64, own bool) {
	var tag []byte
	var unixMs int64
	_, err := fmt.Sscanf(writeID, writeIDFormat, &tag, &index, &unixMs)
	return index, err == nil && bytes.Equal(tag, t.keyTag())
}

func (t *task) multipart() bool {
	return t.change.Size > origin.PartSize(t.change.Size) || t.change.SourceIndex != 0 && t.change.Size > 0
}

// stage gives the origin all parts of a value that needs a multipart upload.
func (t *task) stage(ctx context.Context) error {
	if !t.multipart() {
		return nil
	}
	if err := t.staging.Acquire(ctx, 1); err != nil {
		return err
	}
	defer t.staging.Release(1)
	if t.upload.ID == "" {
		if err := t.createUpload(ctx); err != nil {
			return err
		}
	}
	source, err := t.queue.OriginState(t.change.SourceKey)
	if err != nil {
		return err
	}
	if t.parts == nil && !t.cannotCopy && len(source.GetVersion()) > 0 && source.GetIndex() == t.change.SourceIndex {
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
	if err := t.commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_STAGE, UploadId: upload.ID}); err != nil {
		return errors.Join(err, t.origin.Abort(ctx, upload))
	}
	t.upload = upload
	t.parts = nil
	t.sent.Store(0)
	return nil
}

func (t *task) abortLogged(ctx context.Context) error {
	c, err := t.queue.Change(t.change.Index)
	if c.GetUploadId() == "" {
		return err
	}
	return t.origin.Abort(ctx, origin.Upload{Key: t.key(), ID: c.UploadId})
}

func (t *task) copyParts(ctx context.Context, source *kvdv1.OriginState) error {
	name := string(layout.WrittenName(t.change.SourceKey))
	parts, err := t.origin.CopyParts(ctx, t.upload, origin.Object{Key: name, Version: string(source.Version), Size: source.Size})
	switch {
	case err == nil:
		t.parts = parts
		t.sent.Store(t.change.Size)
		return nil
	case ctx.Err() != nil:
		return err
	}
	// The source may have changed, or the store may be unable to copy. The cluster has the bytes.
	t.cannotCopy = true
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
			sent, err := t.cluster.SendPart(ctx, t.upload, p, part)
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
	return layout.DecodeManifest(data)
}

// publish makes the change visible in the origin and removes it from the queue.
func (t *task) publish(ctx context.Context) error {
	c, err := t.queue.Change(t.change.Index)
	if c == nil {
		return err // an earlier try has finished without learning so
	}
	// Looking before logging another attempt shows that a single one has left no stray request.
	if c.Delete && c.Attempts > 0 {
		current, _, err := inspect(ctx, t.origin, t.key())
		if err != nil {
			return err
		}
		if len(current.Version) == 0 {
			return t.finish(ctx, "")
		}
	}
	version, err := t.landed(ctx, c)
	if err != nil {
		return err
	}
	if version == "" {
		version, err = t.send(ctx)
		if err != nil {
			return err
		}
	}
	if c.Attempts > 0 { // the object may have come from an earlier upload than the logged one
		if err := t.abortLogged(ctx); err != nil {
			return err
		}
	}
	return t.finish(ctx, version)
}

// send makes one attempt, and returns the key's new version in the origin.
func (t *task) send(ctx context.Context) (version string, err error) {
	expected, err := t.expected(ctx)
	if err != nil {
		return "", err
	}
	if wait := time.UnixMilli(expected.GetUnsettledUntilUnixMs()).Sub(t.clock.Now()); wait > 0 {
		return "", rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE,
			"an earlier request for %q got no answer, and could still undo the next one; waiting another %v for it to expire",
			t.key(), wait.Round(time.Second))
	}
	w := t.write()
	w.Replaces = string(expected.GetVersion())
	var obj origin.Object
	switch {
	case t.change.Delete:
		err = t.attempt(ctx, func() error { return t.origin.Delete(ctx, w.Key, w.Replaces) })
	case t.multipart():
		obj, err = t.complete(ctx, w)
	default:
		obj, err = t.put(ctx, w)
	}
	return obj.Version, err
}

func (t *task) complete(ctx context.Context, w origin.Write) (obj origin.Object, err error) {
	if t.upload.ID == "" || t.sent.Load() < t.change.Size {
		if err := t.stage(ctx); err != nil {
			return origin.Object{}, err
		}
	}
	err = t.attempt(ctx, func() (err error) {
		obj, err = t.origin.Complete(ctx, w, t.upload, t.parts)
		return err
	})
	return obj, t.checkUpload(err)
}

func (t *task) put(ctx context.Context, w origin.Write) (obj origin.Object, err error) {
	release, err := t.origin.Reserve(ctx, int(t.change.Size))
	if err != nil {
		return origin.Object{}, err
	}
	defer release()
	data, err := t.readValue(ctx)
	if err != nil {
		return origin.Object{}, err
	}
	err = t.attempt(ctx, func() (err error) {
		obj, err = t.origin.Put(ctx, w, data)
		return err
	})
	return obj, err
}

func (t *task) readValue(ctx context.Context) ([]byte, error) {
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

// attempt logs a request that has a visible effect and then makes it. The entry proves that this node
// still leads, and tells its successor that the request may be on its way.
func (t *task) attempt(ctx context.Context, request func() error) error {
	if err := t.commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_ATTEMPT}); err != nil {
		return err
	}
	err := request()
	if err != nil && !errors.Is(err, origin.ErrUncertain) {
		// If this entry is lost, the key's next change only waits longer than it needs to.
		_ = t.commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_REFUSED})
	}
	return err
}

func (t *task) finish(ctx context.Context, version string) error {
	state := &kvdv1.OriginState{Version: []byte(version), Size: t.change.Size}
	if err := t.commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_FINISH, Origin: state}); err != nil {
		return err
	}
	t.uploadedBytes.Add(float64(t.change.Size))
	return nil
}

func (t *task) commit(ctx context.Context, step *kvdv1.WriteBackOp_Step) error {
	step.Index = t.change.Index
	return t.cluster.Commit(ctx, step)
}
