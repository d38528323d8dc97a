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

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// maxTasks is how far an uploader looks ahead in its queue. Logs do not count, because they wait.
	maxTasks = 256
	// maxServerSideCopies is the number of values that the origin is copying at the same time.
	maxServerSideCopies = 16
	// maxParts is the number of one value's parts that are in flight or waiting for a node.
	maxParts = 256

	minRetryDelay = 100 * time.Millisecond
	maxRetryDelay = 2 * time.Second

	// discardTimeout is how long a discard waits for the origin, which it can do without.
	discardTimeout = 2 * time.Second
)

// Origin is the part of origin.Origin that an uploader uses.
type Origin interface {
	Reserve(ctx context.Context, n int) (release func(), err error)
	Inspect(ctx context.Context, key string) (obj origin.Object, writeID string, err error)
	Put(ctx context.Context, w origin.Write, data []byte) (origin.Object, error)
	Delete(ctx context.Context, w origin.Write) error
	CreateUpload(ctx context.Context, w origin.Write) (origin.Upload, error)
	CopyParts(ctx context.Context, u origin.Upload, source origin.Object) ([]origin.Part, error)
	RelayParts(ctx context.Context, u origin.Upload, source origin.Object) ([]origin.Part, error)
	Complete(ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part) (origin.Object, error)
	Abort(ctx context.Context, u origin.Upload) error
}

// Cluster is what an uploader needs from the nodes.
type Cluster interface {
	// Commit returns nil once the steps have been applied in the uploader's term.
	Commit(ctx context.Context, steps ...*kvdv1.WriteBackOp_Step) error
	// Describe returns the object that reads of a key without a written record see. Its version is
	// empty if there is none.
	Describe(ctx context.Context, key string) (layout.Description, error)
	// Read returns the bytes of a large value.
	Read(ctx context.Context, m layout.Manifest) ([]byte, error)
	// SendPart has some node upload the bytes of m as a part of the change with the given index. It
	// limits the parts in flight.
	SendPart(ctx context.Context, change uint64, u origin.Upload, p origin.Part, m layout.Manifest) (origin.Part, error)
	// Alone reports whether this node is the only one, and so holds all pieces.
	Alone() bool
}

// uploaderConfig configures an uploader. All fields are required.
type uploaderConfig struct {
	scope   layout.CacheScope
	name    string // of the namespace
	shard   *fsm.Shard
	origin  Origin
	cluster Cluster
	monitor *pieces.Monitor
	clock   clock.Clock
	log     *slog.Logger
	// writeThrough means that the client discards and reports a refused change, so no operator is needed.
	writeThrough bool
	// throughBegun is closed once a write-through queue has no changes of an earlier process.
	throughBegun <-chan struct{}

	uploadedBytes prometheus.Counter
}

// An uploader works off one namespace's queue during one term of its shard's leader. It runs a task for
// each of the oldest changes, and keeps nothing that its successor cannot rebuild from the log.
type uploader struct {
	uploaderConfig
	queue            fsm.Queue
	serverSideCopies *semaphore.Weighted
	pauses           chan pause

	mu    sync.Mutex
	tasks []*task // in order of their changes
}

// A pause is work that needs all tasks to be stopped.
type pause struct {
	work   func() error
	result chan<- error
}

func newUploader(cfg uploaderConfig) *uploader {
	return &uploader{
		uploaderConfig:   cfg,
		queue:            cfg.shard.Queue(cfg.scope.Namespace),
		serverSideCopies: semaphore.NewWeighted(maxServerSideCopies),
		pauses:           make(chan pause),
	}
}

// run uploads changes until ctx is done.
func (u *uploader) run(ctx context.Context) {
	var monitoring sync.WaitGroup
	defer monitoring.Wait()
	monitoring.Go(func() { u.monitor.Run(ctx) })
	for ctx.Err() == nil {
		u.monitor.Scan() // A lost change must be known before any task can overtake it.
		working, stop := context.WithCancel(ctx)
		var wg sync.WaitGroup
		wg.Go(func() { u.dispatch(working, &wg) })
		wg.Go(func() { u.learn(working) })
		var p pause
		select {
		case p = <-u.pauses:
		case <-ctx.Done():
		}
		stop()
		wg.Wait()
		// No task may be sending a change while it is discarded. The others start over, as they would
		// under a new leader.
		if p.work != nil {
			err := p.work()
			u.forgetTasks() // their failures may be about changes that are gone
			p.result <- err
		}
	}
}

// whilePaused calls work while no task runs. ctx must be done once run has returned.
func (u *uploader) whilePaused(ctx context.Context, work func() error) error {
	result := make(chan error, 1)
	select {
	case u.pauses <- pause{work, result}:
		return <-result
	case <-ctx.Done():
		return ctx.Err()
	}
}

// dispatch starts the tasks of the queued changes, and of those that follow, until ctx is done.
func (u *uploader) dispatch(ctx context.Context, wg *sync.WaitGroup) {
	if u.writeThrough {
		select {
		case <-u.throughBegun:
		case <-ctx.Done():
		}
	}
	var turns order
	slots := semaphore.NewWeighted(maxTasks)
	for next := uint64(0); ctx.Err() == nil; {
		applied := u.shard.AppliedIndex()
		changes, err := u.read(next)
		if err != nil {
			u.log.Warn("failed to read the upload queue; will retry", "err", err)
			syncutil.Sleep(ctx, maxRetryDelay)
			continue
		}
		if len(changes) == 0 {
			_ = u.shard.WaitApplied(ctx, applied+1) // fails only if ctx is done
		}
		for _, c := range changes {
			weight := int64(1)
			if c.Log {
				weight = 0
			}
			if slots.Acquire(ctx, weight) != nil {
				return
			}
			next = c.Index + 1
			t := u.add(c, turns.add(c))
			wg.Go(func() {
				defer slots.Release(weight)
				if t.run(ctx) {
					u.remove(t)
				}
			})
		}
	}
}

func (u *uploader) read(from uint64) (changes []*kvdv1.Change, err error) {
	if u.shard.Usage(u.scope.Namespace).DirtyChanges == 0 {
		return nil, nil // most of the shard's entries are about other keys
	}
	err = u.queue.Scan(from, func(c *kvdv1.Change) bool {
		changes = append(changes, c)
		return len(changes) < maxTasks
	})
	return changes, err
}

// add creates the task of a change.
func (u *uploader) add(c *kvdv1.Change, turn *turn) *task {
	t := &task{
		uploaderConfig:   &u.uploaderConfig,
		turn:             turn,
		queue:            u.queue,
		serverSideCopies: u.serverSideCopies,
		checkEarlier:     u.checkEarlier,
		change:           c,
		alone:            u.cluster.Alone(),
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.tasks = append(u.tasks, t)
	return t
}

func (u *uploader) remove(t *task) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.tasks = slices.DeleteFunc(u.tasks, func(other *task) bool { return other == t })
	t.end()
}

func (u *uploader) forgetTasks() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.tasks = nil
}

func (u *uploader) currentTasks() []*task {
	u.mu.Lock()
	defer u.mu.Unlock()
	return slices.Clone(u.tasks)
}

// describe adds to a backlog the state of its pieces, and the progress and first failure of its tasks.
func (u *uploader) describe(b *kvdv1.Backlog) {
	if report := u.monitor.Report(); report != nil {
		b.Pieces = report.Dirty
	}
	lost := u.lostChanges()
	b.LostChanges = int64(len(lost))
	// A flush ends at this error, so it must not come while earlier changes are being saved.
	if len(lost) > 0 && lost[0].Index <= b.Through && !u.progressesBefore(lost[0].Index) {
		b.BlockedKey = layout.WrittenName(lost[0].Key)
		b.Error = rpcerr.Item(u.lossError(lost))
	}
	for _, t := range u.currentTasks() {
		if t.index > b.Through {
			break
		}
		b.SentBytes = min(b.SentBytes+t.sent.Load(), b.Bytes)
		if f := t.failure.Load(); f != nil && !f.isLoss() && b.Error == nil {
			b.BlockedKey = []byte(t.key())
			b.Error = f.err
			b.ErrorAgeMs = time.Since(f.began).Milliseconds()
		}
	}
}

// hurry ends the deferral of the logs up to an index. It affects only those that have a task, so a caller
// that waits for them must repeat it.
func (u *uploader) expedite(through uint64) {
	for _, t := range u.currentTasks() {
		if t.index <= through {
			t.expedited.Notify()
		}
	}
}

// overwrite lets a queued change replace whatever the origin has.
func (u *uploader) overwrite(ctx context.Context, index uint64) error {
	if slices.Contains(u.lostIndexes(), index) {
		return rpcerr.Invalid("overwriting cannot help, because the change has lost its data; " +
			"use --rollback, or --discard if the later changes may reach the origin without it")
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

// discard drops the queued changes of a written key: the first ones if they have lost their data, and
// otherwise all.
func (u *uploader) discard(ctx context.Context, key []byte) error {
	return u.whilePaused(ctx, func() error { return u.discardStopped(ctx, key) })
}

func (u *uploader) discardStopped(ctx context.Context, key []byte) error {
	queued, err := u.queue.ChangesOf(key)
	if err != nil || len(queued) == 0 {
		return err
	}
	// An origin that is down, or that rejects the key, must not keep the queue blocked.
	asking, cancel := context.WithTimeout(ctx, discardTimeout)
	defer cancel()
	changes := u.discardable(asking, queued)
	for _, c := range changes {
		if err := u.checkDependentCopies(asking, c); err != nil {
			return err
		}
	}
	u.abortDiscarded(asking, changes[0])
	// The changes that remain must not take what the origin has now for the version that their writers saw.
	// A client that has withdrawn a change must not wait for the origin again, and revalidates what it reads.
	var current *kvdv1.OriginState
	if len(changes) == len(queued) && !u.isWithdrawn(changes[0]) {
		current = u.inspectDiscarded(asking, key)
	}
	var steps []*kvdv1.WriteBackOp_Step
	for _, c := range changes {
		steps = append(steps, &kvdv1.WriteBackOp_Step{
			Action: kvdv1.WriteBackOp_ACTION_DISCARD, Index: c.Index, Origin: current,
		})
	}
	return u.cluster.Commit(ctx, steps...)
}

// abortDiscarded ends the multipart upload of a change that is about to be discarded, if it has one.
func (u *uploader) abortDiscarded(ctx context.Context, c *kvdv1.Change) {
	if c.UploadId == "" {
		return
	}
	upload := origin.Upload{Key: string(layout.WrittenName(c.Key)), ID: c.UploadId}
	if err := u.origin.Abort(ctx, upload); err != nil {
		u.log.Warn("failed to abort the upload of a discarded value; its parts remain in the origin", "err", err)
	}
}

// inspectDiscarded returns what the origin has under a written key, or nil if it does not say.
func (u *uploader) inspectDiscarded(ctx context.Context, key []byte) *kvdv1.OriginState {
	current, _, err := inspect(ctx, u.origin, string(layout.WrittenName(key)))
	if err != nil {
		u.log.Warn("failed to look up a discarded key; until a refresh, reads expect its last known version", "err", err)
	}
	return current
}

// discardable returns those of a key's changes that a discard drops. Giving up a change without data is no
// decision for the origin's version, so the later ones stay. Each has its whole value, and only the first
// ones can leave the queue.
func (u *uploader) discardable(ctx context.Context, changes []*kvdv1.Change) []*kvdv1.Change {
	for i, c := range changes {
		lost, err := u.isLost(ctx, c)
		switch {
		case lost:
		case i > 0:
			return changes[:i]
		case err != nil: // in doubt, drop less: the operator can discard again
			return changes[:1]
		default:
			return changes
		}
	}
	return changes
}

// isLost reports whether neither the cluster nor the origin has the data of a change.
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

// abandon aborts the uploads that the tasks had open when run returned. Call it if no successor will.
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
