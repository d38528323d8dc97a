package writeback

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
)

// # Dispatching
//
// A queue can have millions of changes, so only the oldest ones have tasks. If those were the oldest
// of the whole queue, one job's backlog would keep all other jobs from uploading. Each directory
// that writers have declared therefore has a limit of its own, which no other can use up.
//
// A change gets its task only after all earlier changes of overlapping directories have theirs.
// Those include all of its predecessors, which are the changes that it must wait for (order.go). A
// task therefore never waits for a change that has no task. The oldest change of the queue always
// qualifies, so there is no deadlock.

const (
	// The directories that have changes divide sharedTasks evenly, but each gets from minTasks to
	// maxTasks. The tasks of logs do not count toward the limit, because they are idle while their
	// uploads are deferred, and would keep other uploads from starting.
	sharedTasks = 4096
	minTasks    = 16
	maxTasks    = 512
)

// A dispatcher starts and stops the tasks of one queue. It is safe for concurrent use.
type dispatcher struct {
	queue   fsm.Queue
	newTask func(*kvdv1.Change, *turn) *task
	order   order
	running sync.WaitGroup
	// changed is notified whenever another task may be able to start.
	changed syncutil.Signal

	// starting is held from reading a change until its task has started. It guards paused, and must
	// be locked before mu.
	starting sync.Mutex
	paused   []uint64 // the sorted indexes of the changes that must have no running task

	mu sync.Mutex
	// These have an entry for each directory with tasks.
	tasks   map[string][]*task // in order of their changes
	ordered map[string]int     // the number of tasks that are not those of logs
	cursors map[string]uint64  // the index of the last change that got a task
}

func newDispatcher(queue fsm.Queue, newTask func(*kvdv1.Change, *turn) *task) *dispatcher {
	return &dispatcher{
		queue:   queue,
		newTask: newTask,
		changed: syncutil.NewSignal(),
		tasks:   map[string][]*task{},
		ordered: map[string]int{},
		cursors: map[string]uint64{},
	}
}

// dispatch starts tasks for changes up to the applied index. They run until ctx is done.
func (d *dispatcher) dispatch(ctx context.Context, applied uint64) error {
	d.starting.Lock()
	defer d.starting.Unlock()
	d.mu.Lock()
	directories := d.queue.DirectoriesBeyond(d.cursors)
	d.mu.Unlock()
	share := sharedTasks / max(d.queue.NumDirectories(), 1)
	limit := min(max(share, minTasks), maxTasks)
	for _, directory := range directories {
		for ctx.Err() == nil {
			index := d.next(directory, limit)
			if index == 0 || index > applied || d.isPaused(index) {
				break
			}
			// The change may be next only because an entry that is still being applied discards a
			// predecessor. That entry can also give the change a condition, which its task must see.
			if err := d.queue.AwaitRemovals(ctx); err != nil {
				return err
			}
			c, err := d.queue.Change(index)
			if err != nil {
				return err
			}
			if c == nil {
				// The change has just left the queue. The log entry that removed it triggers
				// another dispatch.
				break
			}
			d.add(ctx, c)
			// A change of an overlapping directory may have been waiting for this one to get its
			// task.
			d.changed.Notify()
		}
	}
	return nil
}

// next returns the index of the change of a directory that may get a task now, or zero.
func (d *dispatcher) next(directory string, limit int) uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.ordered[directory] >= limit {
		return 0
	}
	first, index := d.queue.Next(directory, d.cursors)
	if first != directory {
		return 0
	}
	return index
}

func (d *dispatcher) isPaused(index uint64) bool {
	_, found := slices.BinarySearch(d.paused, index)
	return found
}

// add starts the first task of a change.
func (d *dispatcher) add(ctx context.Context, c *kvdv1.Change) {
	t := d.newTask(c, d.order.add(c))
	d.mu.Lock()
	defer d.mu.Unlock()
	d.tasks[t.directory] = append(d.tasks[t.directory], t)
	d.cursors[t.directory] = t.index
	if !t.isLog {
		d.ordered[t.directory]++
	}
	d.start(ctx, t)
}

// restart replaces a stopped task by a new one with the same turn, unless it had finished.
func (d *dispatcher) restart(ctx context.Context, stopped *task) {
	t := d.newTask(stopped.queued, stopped.turn)
	d.mu.Lock()
	defer d.mu.Unlock()
	if i := slices.Index(d.tasks[t.directory], stopped); i >= 0 {
		d.tasks[t.directory][i] = t
		d.start(ctx, t)
	}
}

func (d *dispatcher) start(ctx context.Context, t *task) {
	ctx, t.cancel = context.WithCancel(ctx)
	t.stopped = make(chan struct{})
	d.running.Go(func() {
		defer close(t.stopped)
		defer t.cancel()
		if t.run(ctx) {
			d.remove(t)
		}
	})
}

// remove forgets a task whose change has left the queue. It is idempotent.
func (d *dispatcher) remove(t *task) {
	d.mu.Lock()
	defer d.mu.Unlock()
	i := slices.Index(d.tasks[t.directory], t)
	if i < 0 {
		return
	}
	d.tasks[t.directory] = slices.Delete(d.tasks[t.directory], i, i+1)
	if !t.isLog {
		d.ordered[t.directory]--
	}
	if len(d.tasks[t.directory]) == 0 {
		delete(d.tasks, t.directory)
		delete(d.ordered, t.directory)
		delete(d.cursors, t.directory)
	}
	t.end()
	d.changed.Notify()
}

// pause returns once the given changes have no running task. The changes keep their places in the
// order of uploads. All other tasks keep running, because canceling a request to the origin would
// delay the next change of its key (see task.go). The caller must call resume before it pauses
// again.
func (d *dispatcher) pause(indexes []uint64) {
	d.starting.Lock()
	d.paused = slices.Sorted(slices.Values(indexes))
	tasks := slices.DeleteFunc(d.all(), func(t *task) bool { return !d.isPaused(t.index) })
	d.starting.Unlock()
	stopTasks(tasks)
}

// resume removes the tasks of all changes that have been discarded, and restarts those of the other
// paused changes.
func (d *dispatcher) resume(ctx context.Context) {
	d.starting.Lock()
	defer d.starting.Unlock()
	var discarded []*task
	for _, t := range d.all() {
		// If the record cannot be read, the task finds that out too, and reports it.
		if c, err := d.queue.Change(t.index); c == nil && err == nil {
			discarded = append(discarded, t)
		} else if d.isPaused(t.index) {
			d.restart(ctx, t)
		}
	}
	stopTasks(discarded)
	for _, t := range discarded {
		d.remove(t)
	}
	d.paused = nil
	d.changed.Notify()
}

func stopTasks(tasks []*task) {
	for _, t := range tasks {
		t.cancel()
	}
	for _, t := range tasks {
		<-t.stopped
	}
}

// all returns all tasks, in order of their changes.
func (d *dispatcher) all() []*task {
	d.mu.Lock()
	tasks := slices.Concat(slices.Collect(maps.Values(d.tasks))...)
	d.mu.Unlock()
	return sortTasks(tasks)
}

// tasksOf returns the tasks of some directories up to a log index, in order of their changes.
func (d *dispatcher) tasksOf(directories []fsm.Directory, through uint64) (tasks []*task) {
	d.mu.Lock()
	for _, directory := range directories {
		for _, t := range d.tasks[directory.Name] {
			if t.index > through {
				break
			}
			tasks = append(tasks, t)
		}
	}
	d.mu.Unlock()
	return sortTasks(tasks)
}

// taskOf returns the task of a change, or nil.
func (d *dispatcher) taskOf(c *kvdv1.Change) *task {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, t := range d.tasks[string(c.Directory)] {
		if t.index == c.Index {
			return t
		}
	}
	return nil
}

func sortTasks(tasks []*task) []*task {
	slices.SortFunc(tasks, func(a, b *task) int { return cmp.Compare(a.index, b.index) })
	return tasks
}
