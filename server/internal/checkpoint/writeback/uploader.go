package writeback

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// # The upload queue
//
// A write is acknowledged before the origin has it, so the duty to upload it must survive any
// leader's failure. The queue is therefore part of the shard's replicated state (fsm.Queue). The
// log entry that commits a write or delete also queues it, and the queue keeps the data even if the
// key is overwritten. A change is identified by the index of that entry. The namespace's watermark
// is the index up to which all changes have left the queue, so a value is dirty if its version is
// above the watermark.
//
// Service.UpdateLeaders starts an uploader for each term in which this node leads the shard.
// It starts tasks for the oldest changes of each directory (dispatch.go), which take these steps:
//
//  1. awaitKeys waits for the earlier changes of the same key.
//  2. freeze makes the value final. Until then, the state machine merges a later put of the key
//     into the change, if no change of another key, logs aside, lies between them. A file that is
//     rewritten during an outage thus does not make the queue grow.
//  3. For a large value, prepare creates a multipart upload, records its ID, and has the parts sent
//     (senders.go). If the origin has the bytes under another key, it makes a server-side copy.
//  4. awaitTurn waits for the job's changes from before this one arrived (order.go). A
//     change without parts does that before step 2 as well.
//  5. publish inspects the key in the origin, checks for a conflict (conflict.go), records the
//     attempt, and sends the conditional request that makes the change visible. The first put of a
//     new key needs no inspection if the store enforces the condition that the key is absent.
//  6. finish removes the change from the queue, which advances the watermark.
//
// The steps of small files share their log entries (steplog.go).
//
// A step that fails is retried indefinitely, and the namespace's backlog reports the error
// (backlog.go). A blocked change holds up only those that wait for it, and so no job in another
// directory. If only the leader cannot write to the origin, it transfers its
// leadership (transfer.go).
//
// For example, suppose that the leader crashes between steps 5 and 6. The next leader finds the
// change still queued. Each object is stored with a write ID that names its change, so the new task
// recognizes the object as its own, and finishes the change without uploading it again.
//
// A queue in every shard would spread small writes over more Raft groups, but every completion
// marker would then have to ask all shards what precedes it. Merging in the uploader instead of the
// state machine would let the dirty bytes grow throughout an outage.

const (
	// readBatch is the number of changes that are read from the queue at a time.
	readBatch = 256
	// maxServerSideCopies limits the number of values that the origin is copying at a time. A value
	// counts once for each of its parts, but at most maxCopyWeight times.
	maxServerSideCopies = 128
	maxCopyWeight       = 8
	// maxParts limits the number of one value's parts that are in flight or waiting for a node.
	maxParts = 256
	// Each part that is in flight or waiting takes a goroutine on the leader, which may be a small
	// node, so maxSharedParts limits the parts of all values together. Each value may use
	// reservedParts beyond that limit. Otherwise later values could take all of it, and starve an
	// earlier value that they wait for.
	maxSharedParts = 4096
	reservedParts  = minWindow

	minRetryDelay = 100 * time.Millisecond
	maxRetryDelay = 2 * time.Second

	// discardTimeout limits the duration of the requests to the origin that are made while writes are
	// dropped from the upload queue. The writes are dropped even if the requests fail.
	discardTimeout = 2 * time.Second
)

// Origin is the part of origin.Origin that an uploader uses.
type Origin interface {
	Reserve(ctx context.Context, key string, n int) (release func(), err error)
	Now(ctx context.Context) (time.Time, error)
	Inspect(ctx context.Context, key string) (obj origin.Object, writeID string, err error)
	Put(ctx context.Context, w origin.Write, data []byte) (origin.Object, error)
	Delete(ctx context.Context, w origin.Write) error
	CreateUpload(ctx context.Context, w origin.Write) (origin.Upload, error)
	CopyParts(ctx context.Context, u origin.Upload, source origin.Object) ([]origin.Part, error)
	RelayParts(ctx context.Context, u origin.Upload, source origin.Object) ([]origin.Part, error)
	Assemble(ctx context.Context, u origin.Upload, parts []origin.Part) error
	Complete(ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part) (origin.Object, error)
	Abort(ctx context.Context, u origin.Upload) error
}

// Cluster gives an uploader access to the Raft log, to the data of values and to other nodes.
// leader implements it.
type Cluster interface {
	// Commit returns nil once the steps, which update the upload queue, have been applied in the
	// uploader's Raft term.
	Commit(ctx context.Context, steps ...*kvdv1.WriteBackOp_Step) error
	// PrepareRollback ensures that the cluster's successors will learn of a rollback.
	PrepareRollback(ctx context.Context) error
	// Describe returns the origin's object for a key, as a read would see it if the key had never
	// been written. The version is empty if there is no object.
	Describe(ctx context.Context, key string) (layout.Description, error)
	// Read returns the bytes of m, the large value of the change c.
	Read(ctx context.Context, c *kvdv1.Change, m layout.Manifest) ([]byte, error)
	// SendPart has some node upload the bytes of m as part p of the multipart upload u. c is the
	// change that u belongs to. SendPart limits the number of parts in flight.
	SendPart(ctx context.Context, c *kvdv1.Change, u origin.Upload, p origin.Part, m layout.Manifest) (origin.Part, error)
	// Alone reports whether this node is the only one, and so stores all data itself.
	Alone() bool
	// DeleteWait returns how much longer a request of an earlier cluster may arrive in the origin.
	DeleteWait(context.Context) (time.Duration, error)
	// MinUploadGeneration returns the generation below which queued changes are outdated. It fails
	// unless the cluster may upload.
	MinUploadGeneration() (uint64, error)
}

// uploaderConfig configures an uploader. All fields are required.
type uploaderConfig struct {
	scope   layout.CacheScope
	url     string // of the origin
	shard   *fsm.Shard
	origin  Origin
	cluster Cluster
	monitor *pieces.Monitor
	clock   clock.Clock
	log     *slog.Logger

	uploadedBytes prometheus.Counter
}

// An uploader uploads the changes in one namespace's queue during one term of its shard's leader.
// It runs a task for each of the oldest changes. It keeps no state that the next leader cannot
// rebuild from its replica.
type uploader struct {
	uploaderConfig
	queue            fsm.Queue
	steps            *stepLog
	originClock      *originClock
	spans            *spanRecorder
	serverSideCopies *semaphore.Weighted
	sharedParts      chan struct{} // a semaphore; see maxSharedParts
	pauses           chan pause
	dispatcher       *dispatcher
	dependents       dependentsCache
	discards         discards
	conditionWarning rate.Sometimes
	// uploadTimes maps the versions of recently uploaded values to the times just before they left
	// the queue. A record that was dirty so recently can be confirmed without a lookup
	// (confirm.go).
	uploadTimes *gencache.Cache[uint64, time.Time]
	// uploadedIDs maps the same versions to the write IDs of their objects.
	uploadedIDs *gencache.Cache[uint64, string]
}

// A pause is a request to stop the tasks of some changes, call work, and start them again.
type pause struct {
	indexes []uint64
	work    func() error
	result  chan<- error
}

func newUploader(cfg uploaderConfig) *uploader {
	u := &uploader{
		uploaderConfig:   cfg,
		queue:            cfg.shard.Queue(cfg.scope.Namespace),
		steps:            newStepLog(cfg.cluster),
		originClock:      newOriginClock(cfg.clock, cfg.origin.Now),
		spans:            &spanRecorder{scope: cfg.scope, url: cfg.url, created: cfg.clock.Now()},
		serverSideCopies: semaphore.NewWeighted(maxServerSideCopies),
		sharedParts:      make(chan struct{}, maxSharedParts),
		pauses:           make(chan pause),
		uploadTimes:      gencache.New[uint64, time.Time](recentUploads, nil),
		uploadedIDs:      gencache.New[uint64, string](recentUploads, nil),
	}
	u.dispatcher = newDispatcher(u.queue, u.newTask)
	return u
}

// run uploads the namespace's changes to the origin until ctx is done.
func (u *uploader) run(ctx context.Context) {
	// Uploads start only after a scan for lost data, on which checkEarlier relies.
	u.monitor.Scan()
	defer u.dispatcher.running.Wait()
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { u.monitor.Run(ctx) })
	wg.Go(func() { u.steps.run(ctx) })
	wg.Go(func() { u.learn(ctx) })
	wg.Go(func() { u.watchLog(ctx) })
	wg.Go(func() { u.dispatch(ctx) })
	for {
		select {
		case p := <-u.pauses:
			u.dispatcher.pause(p.indexes)
			err := p.work()
			u.monitor.Scan()
			u.dispatcher.resume(ctx)
			p.result <- err
		case <-ctx.Done():
			return
		}
	}
}

// whilePaused calls work while the changes with the given log indexes have no running task, so that
// it can discard them. ctx must be done once run has returned, or the call could block forever.
func (u *uploader) whilePaused(ctx context.Context, indexes []uint64, work func() error) error {
	result := make(chan error, 1)
	select {
	case u.pauses <- pause{indexes, work, result}:
		return <-result
	case <-ctx.Done():
		return ctx.Err()
	}
}

// watchLog notifies the dispatcher of each entry that may have queued a change, until ctx is done.
func (u *uploader) watchLog(ctx context.Context) {
	for ctx.Err() == nil {
		applied := u.shard.AppliedIndex()
		if u.queue.NumDirectories() > 0 {
			u.dispatcher.changed.Notify()
		}
		_ = u.shard.WaitApplied(ctx, applied+1) // WaitApplied fails only if ctx is done
	}
}

// dispatch starts tasks whenever it can, until ctx is done.
func (u *uploader) dispatch(ctx context.Context) {
	for ctx.Err() == nil {
		err := u.dispatcher.dispatch(ctx, u.shard.AppliedIndex())
		if err != nil && ctx.Err() == nil {
			u.log.Warn("failed to read the upload queue; will retry", "err", err)
			syncutil.Sleep(ctx, maxRetryDelay)
			continue
		}
		select {
		case <-u.dispatcher.changed:
		case <-ctx.Done():
		}
	}
}

// read returns up to readBatch changes, starting at the given Raft log index.
func (u *uploader) read(from uint64) (changes []*kvdv1.Change, err error) {
	if u.shard.Usage(u.scope.Namespace).DirtyChanges == 0 {
		return nil, nil
	}
	err = u.queue.Scan(from, func(c *kvdv1.Change) bool {
		changes = append(changes, c)
		return len(changes) < readBatch
	})
	return changes, err
}

func (u *uploader) newTask(c *kvdv1.Change, turn *turn) *task {
	return &task{
		uploaderConfig:   &u.uploaderConfig,
		originClock:      u.originClock,
		spans:            u.spans,
		uploadTimes:      u.uploadTimes,
		uploadedIDs:      u.uploadedIDs,
		conditionWarning: &u.conditionWarning,
		turn:             turn,
		queue:            u.queue,
		steps:            u.steps,
		serverSideCopies: u.serverSideCopies,
		sharedParts:      u.sharedParts,
		checkEarlier:     u.checkEarlier,
		change:           c,
		alone:            u.cluster.Alone(),
	}
}

func (u *uploader) currentTasks() []*task { return u.dispatcher.all() }

// dirtyPieces describes the copies of the dirty and open pieces. It returns nil before the first
// scan.
func (u *uploader) dirtyPieces() *kvdv1.DirtyPieces {
	if report := u.monitor.Report(); report != nil {
		return report.Dirty
	}
	return nil
}

// expedite ends the deferral of the logs, and of the FINISH steps, up to a log index in the directories that
// overlap a prefix. It misses changes that have no task yet, so a caller that waits must call it repeatedly.
func (u *uploader) expedite(prefix string, through uint64) {
	for _, t := range u.dispatcher.tasksOf(u.queue.Directories(prefix, wholeQueue), through) {
		t.expedited.Notify()
	}
}

// overwrite lets the change with the given Raft log index replace whatever object the origin has
// under its key, even if that would normally be a conflict.
func (u *uploader) overwrite(ctx context.Context, index uint64) error {
	if slices.Contains(u.lostIndexes(), index) {
		return rpcerr.Invalid("overwriting cannot help, because the change has lost its data; " +
			"use --rollback, or --discard --proceed if the later changes may reach the origin without it")
	}
	tasks := u.currentTasks()
	i := slices.IndexFunc(tasks, func(t *task) bool { return t.index == index })
	if i >= 0 {
		if f := tasks[i].failure.Load(); f != nil && f.permanent {
			return rpcerr.Invalid("overwriting cannot help: %s", f.err.GetMessage())
		}
	}
	err := u.cluster.Commit(ctx, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_OVERWRITE, Index: index})
	if err == nil && i >= 0 {
		tasks[i].failure.Store(nil)
	}
	return err
}

// discard removes a key's changes from the upload queue without uploading them. If the key's oldest
// changes have lost their data, it removes only those, because the later ones can still be
// uploaded. Otherwise it removes all of them.
func (u *uploader) discard(ctx context.Context, key []byte) error {
	queued, err := u.queue.ChangesOf(key)
	if err != nil {
		return err
	}
	indexes := indexesOf(queued)
	return u.whilePaused(ctx, indexes, func() error { return u.discardStopped(ctx, key, indexes) })
}

// discardStopped does the work of discard while the changes with the given indexes are paused.
// Newer changes of the key need no pause, because their tasks wait for the paused changes. If all
// paused changes were uploaded just before the pause, a newer task may be running, so
// discardStopped does nothing.
func (u *uploader) discardStopped(ctx context.Context, key []byte, paused []uint64) error {
	queued, err := u.queue.ChangesOf(key)
	if err != nil || len(queued) == 0 || !slices.Contains(paused, queued[0].Index) {
		return err
	}
	// The requests to the origin get a short timeout, because it must be possible to drop writes from
	// the upload queue even if the origin is down or rejects the key.
	asking, cancel := context.WithTimeout(ctx, discardTimeout)
	defer cancel()
	changes := u.discardable(asking, queued)
	for _, c := range changes {
		if err := u.checkDependentCopies(asking, c); err != nil {
			return err
		}
	}
	u.abortDiscarded(asking, changes[0])
	// Once its changes are dropped, the key should read as the origin's current object, so that
	// object is looked up and recorded as the key's known version. But if later changes of the key
	// stay queued, that would let their uploads replace the object without reporting a conflict,
	// although their writers never saw it.
	var current *kvdv1.OriginState
	if len(changes) == len(queued) {
		current = u.inspectDiscarded(asking, key)
	}
	var steps []*kvdv1.WriteBackOp_Step
	for _, c := range changes {
		steps = append(steps, &kvdv1.WriteBackOp_Step{
			Action: kvdv1.WriteBackOp_ACTION_DISCARD, Index: c.Index, Origin: current,
		})
	}
	// The discard is noted before it is committed, so that no flush finds the queue empty without
	// learning why.
	u.discards.add(changes[0])
	return u.cluster.Commit(ctx, steps...)
}

// abortDiscarded aborts the multipart upload, if any, of a write that is about to be dropped from
// the upload queue, so that its parts do not remain in the origin.
func (u *uploader) abortDiscarded(ctx context.Context, c *kvdv1.Change) {
	if c.UploadId == "" {
		return
	}
	upload := origin.Upload{Key: string(layout.WriteBackName(c.Key)), ID: c.UploadId}
	if err := u.origin.Abort(ctx, upload); err != nil {
		u.log.Warn("failed to abort the upload of a discarded value; its parts remain in the origin", "err", err)
	}
}

// inspectDiscarded looks up what the origin currently stores under a key whose changes are being
// dropped. It returns nil if the lookup fails.
func (u *uploader) inspectDiscarded(ctx context.Context, key []byte) *kvdv1.OriginState {
	current, _, err := inspect(ctx, u.origin, string(layout.WriteBackName(key)))
	if err != nil {
		u.log.Warn("failed to look up a discarded key; reads expect its last known version for now", "err", err)
	}
	return current
}

// discardable takes all queued changes of one key, and returns those to drop when an operator
// discards the key. If the oldest changes have lost their data, it returns only those, because the
// later ones have complete values and can still be uploaded. Otherwise the operator is choosing the
// origin's object over the cluster's writes, and it returns all changes.
func (u *uploader) discardable(ctx context.Context, changes []*kvdv1.Change) []*kvdv1.Change {
	for i, c := range changes {
		lost, err := u.isLost(ctx, c)
		switch {
		case lost:
		case i > 0:
			return changes[:i]
		case err != nil:
			// It is unknown whether the key's oldest change has lost its data. If it has, the later
			// changes should stay queued, so to be safe only the oldest is dropped. The operator
			// can repeat the discard command to drop the others.
			return changes[:1]
		default:
			return changes
		}
	}
	return changes
}

// isLost reports whether neither the cluster nor the origin has the data of c.
func (u *uploader) isLost(ctx context.Context, c *kvdv1.Change) (bool, error) {
	if c.Delete {
		return false, nil
	}
	if len(c.Stub) > 0 {
		return u.isSourceLost(ctx, c)
	}
	if slices.Contains(u.lostIndexes(), c.Index) {
		return true, nil
	}
	_, err := u.queue.Data(c)
	if errors.Is(err, fsm.ErrValueLost) {
		return true, nil
	}
	return false, err
}

// abortUploads aborts the multipart uploads that the tasks had open when run returned. It is for a
// dropped namespace, whose uploads no later leader will finish or abort.
func (u *uploader) abortUploads(ctx context.Context) {
	for _, t := range u.currentTasks() {
		if t.upload.ID == "" {
			continue
		}
		if err := u.origin.Abort(ctx, t.upload); err != nil {
			u.log.Warn("failed to abort an upload of a dropped namespace; its parts remain in the origin", "err", err)
		}
	}
}
