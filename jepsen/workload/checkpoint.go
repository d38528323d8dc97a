package workload

import (
	"strings"
	"sync"

	"github.com/kvd-io/kvd/jepsen/history"
)

const (
	keptCheckpoints = 2
	// One in so many shards is renamed into place, has several chunks, or is uploaded in parts.
	renamedEvery   = 4
	chunksEvery    = 16
	multipartEvery = 256
	multipartSize  = 17 << 20
	// One in so many steps saves its shards concurrently, and one in so many of those is then renamed as a whole.
	concurrentEvery = 2
	stagedEvery     = 2
	// One in so many steps is deleted with a single call.
	eraseStepEvery = 2
	// One in so many steps ends with a flush. A job goes on if that fails, unless it is maxUnflushed
	// steps ahead of the origin.
	flushEvery   = 4
	maxUnflushed = 12
	// One in so many reads is a listing.
	surveyEvery = 8
	recentKeys  = 64

	stagingSuffix = ".tmp/"
)

// A job saves checkpoints and keeps the last two. It repeats each write until it succeeds.
type job struct {
	dir     string
	planned []history.Op
	steps   int      // begun so far
	flushed int      // of those
	kept    []uint64 // the steps that can be deleted later, oldest first
}

// savedKeys holds the keys that jobs have changed last.
type savedKeys struct {
	sync.Mutex
	keys []string
}

// checkpoint generates an operation of the "checkpoint" workload, in which each process is a job.
func (w *Workload) checkpoint(p *Process) *history.Op {
	j := &p.job
	if j.dir == "" {
		j.dir = history.JobDir(p.ID)
	}
	if len(j.planned) == 0 {
		if len(j.kept) > keptCheckpoints {
			j.planDeletion(p)
		} else {
			w.planStep(p)
		}
	}
	op := j.planned[0]
	return &op
}

func (w *Workload) planStep(p *Process) {
	j := &p.job
	j.steps++
	step := w.pool.values.Add(1)
	j.kept = append(j.kept, step)
	dir := history.StepDir(j.dir, step)
	if p.Rng.IntN(concurrentEvery) == 0 {
		w.planConcurrentSave(p, dir, step)
	} else {
		w.planSerialSave(p, dir, step)
	}
	j.planSave(j.dir+history.Latest, step, w.pool.set.MinSize)
	if j.steps%flushEvery == 0 {
		j.planned = append(j.planned, history.Op{Kind: history.Flush, Key: j.dir})
	}
}

func (j *job) planSave(key string, step uint64, size int) {
	j.planned = append(j.planned, history.Op{Kind: history.Save, Key: key, Value: step, Size: size})
}

func (w *Workload) planConcurrentSave(p *Process, dir string, step uint64) {
	j := &p.job
	staging := dir
	if p.Rng.IntN(stagedEvery) == 0 {
		staging = strings.TrimSuffix(dir, "/") + stagingSuffix
	}
	size := w.pool.size(p.Rng)
	if p.Rng.IntN(chunksEvery) == 0 {
		size += 2 << 20
	}
	j.planned = append(j.planned, history.Op{Kind: history.SaveShards, Key: staging, Value: step, Size: size})
	j.planSave(staging+history.Marker, step, w.pool.set.MinSize)
	if staging != dir {
		j.planned = append(j.planned, history.Op{Kind: history.MoveStep, Source: staging, Key: dir, Value: step})
	}
}

func (w *Workload) planSerialSave(p *Process, dir string, step uint64) {
	j := &p.job
	for shard := range history.Shards {
		key := history.ShardKey(dir, shard)
		size := w.pool.size(p.Rng)
		if p.Rng.IntN(multipartEvery) == 0 {
			size += multipartSize
		} else if p.Rng.IntN(chunksEvery) == 0 {
			size += 2 << 20
		}
		if p.Rng.IntN(renamedEvery) != 0 {
			j.planSave(key, step, size)
			continue
		}
		j.planSave(key+".tmp", step, size)
		j.planned = append(j.planned, history.Op{Kind: history.Move, Source: key + ".tmp", Key: key, Value: step, Size: size})
	}
	j.planSave(dir+history.Marker, step, w.pool.set.MinSize)
}

// planDeletion deletes the oldest checkpoint, starting with its marker.
func (j *job) planDeletion(p *Process) {
	dir := history.StepDir(j.dir, j.kept[0])
	j.kept = j.kept[1:]
	if p.Rng.IntN(eraseStepEvery) == 0 {
		j.planned = append(j.planned, history.Op{Kind: history.EraseStep, Key: dir})
		return
	}
	j.planned = append(j.planned, history.Op{Kind: history.Erase, Key: dir + history.Marker})
	for shard := range history.Shards {
		j.planned = append(j.planned, history.Op{Kind: history.Erase, Key: history.ShardKey(dir, shard)})
	}
}

func (w *Workload) observeCheckpoint(p *Process, op *history.Op) {
	j := &p.job
	// The write may still take effect, and would then mark a deleted step as complete.
	if last := len(j.kept) - 1; op.Outcome == history.Unknown && last >= 0 && j.kept[last] == op.Value {
		j.kept = j.kept[:last]
	}
	switch {
	case op.Kind == history.Flush:
		if op.Outcome == history.OK {
			j.flushed = j.steps
		}
		if j.steps-j.flushed < maxUnflushed {
			j.planned = j.planned[1:]
		}
	case op.Outcome == history.OK:
		j.planned = j.planned[1:]
		for _, single := range op.SingleKeyOps() {
			w.saved.add(single.Key)
		}
	case op.Outcome == history.Unknown && (op.Kind == history.MoveStep || strings.Contains(op.Key, stagingSuffix)):
		// A late write would change the order of the files that are renamed, so the job gives up the step.
		j.planned = nil
	case op.Kind == history.Move: // the source may be gone
		j.planned = append([]history.Op{
			{Kind: history.Save, Key: op.Key, Value: op.Value, Size: op.Size}, {Kind: history.Erase, Key: op.Source},
		}, j.planned[1:]...)
	default: // a large value may keep missing its deadline
		j.planned[0].Size /= 2
	}
}

func (s *savedKeys) add(key string) {
	s.Lock()
	defer s.Unlock()
	s.keys = append(s.keys, key)
	s.keys = s.keys[max(len(s.keys)-recentKeys, 0):]
}

// restore reads a key that has changed recently, or lists its job.
func (w *Workload) restore(p *Process) *history.Op {
	w.saved.Lock()
	defer w.saved.Unlock()
	key := history.JobDir(0) + history.Latest
	if len(w.saved.keys) > 0 {
		key = w.saved.keys[p.Rng.IntN(len(w.saved.keys))]
	}
	if p.Rng.IntN(surveyEvery) == 0 {
		return &history.Op{Kind: history.Survey, Key: history.JobDirOf(key)}
	}
	return &history.Op{Kind: history.Load, Key: key}
}

// finalRestore lists a job and reads its last step's name, and a share of the recent keys.
func (w *Workload) finalRestore(job, jobs int) []*history.Op {
	dir := history.JobDir(job)
	ops := []*history.Op{{Kind: history.Survey, Key: dir}, {Kind: history.Load, Key: dir + history.Latest}}
	w.saved.Lock()
	defer w.saved.Unlock()
	for i := job; i < len(w.saved.keys); i += jobs {
		ops = append(ops, &history.Op{Kind: history.Load, Key: w.saved.keys[i]})
	}
	return ops
}
