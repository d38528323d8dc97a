package writeback

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// # Sharing log entries
//
// A task records up to three steps for a small file: FREEZE, ATTEMPT and FINISH. An entry for each would cost
// every replica three syncs, which compete with the job's next write. The steps therefore share entries:
//
//   - An uploader has one entry in flight. The steps that its tasks submit meanwhile form the next entry.
//   - A small put freezes its value in the entry of its attempt (freeze.go).
//   - A FINISH step is postponed for up to finishDelay, and joins the next entry of any task.
//
// The changes that wait for a postponed change because of their directory proceed at once. That is safe because
// every entry begins with all postponed steps. For example, a marker waits for a file. Once the origin has the
// file, the marker's task commits one entry that finishes the file, and freezes and attempts the marker. The file
// has thus left the queue before the marker is sent, as invariant 1 requires. A change that waits because of its
// key reads the state that FINISH records, so it ends the delay and waits for that step.

const (
	// finishDelay is long enough for a job that writes one file after the other to write its next file.
	finishDelay = 10 * time.Millisecond
	// An entry takes no further request once it has maxEntryBytes.
	maxEntryBytes = 256 << 10
)

// A stepLog commits the steps of an uploader's tasks. It is safe for concurrent use.
type stepLog struct {
	cluster   Cluster
	submitted syncutil.Signal

	mu        sync.Mutex
	requests  []*stepRequest            // those that are not in an entry yet, oldest first
	postponed map[uint64]*postponedStep // by the index of the change, until they are committed
}

// A stepRequest is one call of stepLog.commit.
type stepRequest struct {
	steps  []*kvdv1.WriteBackOp_Step
	result chan error
}

type postponedStep struct {
	step      *kvdv1.WriteBackOp_Step
	committed chan struct{}
}

func newStepLog(cluster Cluster) *stepLog {
	return &stepLog{cluster: cluster, submitted: syncutil.NewSignal(), postponed: map[uint64]*postponedStep{}}
}

// commit is like Cluster.Commit, but first commits the postponed steps. ctx must be done once the context of run is.
func (l *stepLog) commit(ctx context.Context, steps ...*kvdv1.WriteBackOp_Step) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	r := &stepRequest{steps: steps, result: make(chan error, 1)}
	l.mu.Lock()
	l.requests = append(l.requests, r)
	l.mu.Unlock()
	l.submitted.Notify()
	select {
	case err := <-r.result:
		return err
	case <-ctx.Done():
	}
	// A task is stopped so that its change can be discarded. Its steps must not follow that decision in the log.
	if !l.withdraw(r) {
		<-r.result
	}
	return ctx.Err()
}

// withdraw removes a request, and reports whether it was still waiting for an entry.
func (l *stepLog) withdraw(r *stepRequest) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	i := slices.Index(l.requests, r)
	if i >= 0 {
		l.requests = slices.Delete(l.requests, i, i+1)
	}
	return i >= 0
}

// postpone adds a step to every later entry, until one of them has been committed. A change can have only one
// postponed step, so a second call for the change returns the channel of the first.
func (l *stepLog) postpone(step *kvdv1.WriteBackOp_Step) (committed <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.postponed[step.Index] == nil {
		l.postponed[step.Index] = &postponedStep{step: step, committed: make(chan struct{})}
	}
	return l.postponed[step.Index].committed
}

// run commits entries until ctx is done.
func (l *stepLog) run(ctx context.Context) {
	for {
		select {
		case <-l.submitted:
			l.commitEntry(ctx)
		case <-ctx.Done():
			return
		}
	}
}

func (l *stepLog) commitEntry(ctx context.Context) {
	postponed, requests := l.take()
	var steps []*kvdv1.WriteBackOp_Step
	for _, p := range postponed {
		steps = append(steps, p.step)
	}
	for _, r := range requests {
		steps = append(steps, r.steps...)
	}
	var err error
	if len(steps) > 0 {
		err = syncutil.Catch(func() error { return l.cluster.Commit(ctx, steps...) })
	}
	if err == nil {
		l.markCommitted(postponed)
	}
	for _, r := range requests {
		r.result <- err
	}
}

// take returns the contents of the next entry, which are empty unless a request is waiting.
func (l *stepLog) take() (postponed []*postponedStep, requests []*stepRequest) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.requests) == 0 {
		return nil, nil
	}
	for _, index := range slices.Sorted(maps.Keys(l.postponed)) {
		postponed = append(postponed, l.postponed[index])
	}
	size := 0
	for _, r := range l.requests {
		if size >= maxEntryBytes {
			l.submitted.Notify()
			break
		}
		requests = append(requests, r)
		for _, step := range r.steps {
			size += proto.Size(step)
		}
	}
	l.requests = slices.Delete(l.requests, 0, len(requests))
	return postponed, requests
}

func (l *stepLog) markCommitted(postponed []*postponedStep) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, p := range postponed {
		delete(l.postponed, p.step.Index)
		close(p.committed)
	}
}

// commit records steps of the task's change.
func (t *task) commit(ctx context.Context, steps ...*kvdv1.WriteBackOp_Step) error {
	for _, step := range steps {
		step.Index = t.index
	}
	return t.steps.commit(ctx, steps...)
}

// finish removes the task's change from the upload queue, and records the version of the object that
// the origin now has.
func (t *task) finish(ctx context.Context, version string) error {
	state := &kvdv1.OriginState{Version: []byte(version), Size: t.change.Size, ModifiedUnixMs: t.change.UnixMs}
	t.uploadTimes.Put(t.change.Version, time.Now())
	if version != "" {
		t.uploadedIDs.Put(t.change.Version, t.spans.writeID(t.change, t.isNew.Load()))
	}
	step := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_FINISH, Index: t.index, Origin: state}
	committed := t.steps.postpone(step)
	t.markUploaded()
	// A flush ends the delay, unless a later change is about to commit an entry anyway.
	expedited := t.expedited
	if t.isAwaited.Load() {
		expedited = nil
	}
	timer := time.NewTimer(finishDelay)
	defer timer.Stop()
	var err error
	select {
	case <-committed:
	case <-expedited:
		err = t.commit(ctx)
	case <-timer.C:
		err = t.commit(ctx)
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err == nil {
		t.uploadedBytes.Add(float64(t.change.Size))
	}
	return err
}
