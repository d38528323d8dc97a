package jobsim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// callTimeout is how long a job waits for a save, a flush or any other step.
const callTimeout = 90 * time.Second

// A job's files. Steps are never used twice, not even after a restart.
func shardKey(job string, step, rank int) string {
	return fmt.Sprintf("%s/%d/shard-%d", job, step, rank)
}
func tempKey(job string, step, rank int) string { return fmt.Sprintf("%s/%d/temp-%d", job, step, rank) }
func markerKey(job string, step int) string     { return fmt.Sprintf("%s/%d/DONE", job, step) }
func latestKey(job string) string               { return job + "/latest" }

// logKey names a log after its last step, so that it is deleted with that checkpoint.
func (j jobSpec) logKey(step int) string {
	return fmt.Sprintf("%s/%d/log", j.name, (step/j.logEvery+1)*j.logEvery)
}

func isLog(key string) bool    { return strings.HasSuffix(key, "/log") }
func isMarker(key string) bool { return strings.HasSuffix(key, "/DONE") }

// parseKey returns the job to which a file belongs, and its step or zero.
func parseKey(key string) (job string, step int) {
	job, rest, _ := strings.Cut(key, "/")
	dir, _, _ := strings.Cut(rest, "/")
	step, _ = strconv.Atoi(dir)
	return job, step
}

// A job follows the checkpoint guide. After any error, it starts again with new clients.
type job struct {
	jobSpec
	sim  *simulation
	step int // the latest that was begun
	// written passes each acknowledged write to an event that is waiting for one.
	written chan *write

	missingHosts atomic.Int32 // it does not start while this is positive
	hurries      atomic.Bool  // it flushes each checkpoint, and does not pause

	mu        sync.Mutex
	current   *attempt
	flushed   time.Time // when it began to save the newest checkpoint that it has flushed
	lastError error
}

// An attempt is the processes of a job, from one start to their exit.
type attempt struct {
	*job
	alive, running   context.Context // until SIGKILL, and until either signal
	sigkill, sigterm context.CancelFunc
	exited           chan struct{}

	ranks []*session
	files []string // that it has found or written, and not deleted
}

// A session is a client of a directory.
type session struct {
	*core.Client
	owner, dir string
	writable   bool
	opened     time.Time
}

func (s *simulation) dialWriter(alive context.Context, owner, host, dir string) (*session, error) {
	return s.dial(alive, host, &session{owner: owner, dir: dir, writable: true})
}

// dialKvctl opens a directory as "kvctl flush" and "kvctl resolve" do.
func (s *simulation) dialKvctl(alive context.Context, dir string) (*session, error) {
	return s.dial(alive, "operator", &session{owner: "kvctl", dir: dir})
}

func (s *simulation) dial(alive context.Context, host string, c *session) (_ *session, err error) {
	cfg := s.fleet.clientConfig(alive, host, c.dir)
	if c.dir != namespaceOf(c.dir) {
		cfg.Namespace = urlOf(c.dir)
	}
	cfg.Writable = c.writable
	c.Client, err = core.Dial(alive, cfg)
	c.opened = time.Now()
	return c, err
}

// flush flushes a session's directory, and checks the result.
func (s *simulation) flush(ctx context.Context, c *session) error {
	began := time.Now()
	covered := s.ledger.callsReturned(c.dir)
	err := c.Flush(ctx, nil, nil)
	if err == nil {
		s.ledger.flushed(c, covered, s.events.isQuietSince(began))
	}
	return err
}

func newJob(s *simulation, spec jobSpec) *job {
	return &job{jobSpec: spec, sim: s, written: make(chan *write)}
}

func (j *job) run(ctx context.Context) {
	for syncutil.Sleep(ctx, 2*time.Second) {
		a := j.schedule(ctx)
		if a == nil {
			continue
		}
		started := time.Now()
		err := a.train()
		for _, rank := range a.ranks {
			_ = rank.Close() // The job has failed or is leaving anyway.
		}
		if err == nil && a.running.Err() == nil {
			err = do(a.running, "kvctl flush", a.flushWithNewClient)
		}
		j.sim.ledger.checkError(j.jobSpec, started, err)
		j.mu.Lock()
		if err != nil && a.alive.Err() == nil {
			if j.lastError == nil || j.lastError.Error() != err.Error() {
				j.sim.logf("%s fails: %v", j.name, err)
			}
			j.lastError = err
		}
		j.mu.Unlock()
		a.sigkill()
		close(a.exited)
	}
}

// schedule returns a new attempt, or nil if hosts are missing.
func (j *job) schedule(ctx context.Context) *attempt {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.missingHosts.Load() > 0 {
		return nil
	}
	a := &attempt{job: j, exited: make(chan struct{})}
	a.alive, a.sigkill = context.WithCancel(ctx)
	a.running, a.sigterm = context.WithCancel(a.alive)
	j.current = a
	return a
}

func (j *job) latestAttempt() *attempt {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.current
}

// terminate sends SIGTERM, and waits until the job has exited or ctx is done.
func (j *job) terminate(ctx context.Context) {
	a := j.latestAttempt()
	a.sigterm()
	select {
	case <-a.exited:
	case <-ctx.Done():
	}
}

func (j *job) kill() { j.latestAttempt().sigkill() }

// train runs until an error, until its last step, or until it has saved a checkpoint after SIGTERM.
func (a *attempt) train() error {
	for _, host := range a.hosts {
		rank, err := a.sim.dialWriter(a.alive, a.name, host, a.dir)
		if err != nil {
			return err
		}
		a.ranks = append(a.ranks, rank)
	}
	if err := do(a.alive, "resume", a.resume); err != nil {
		return err
	}
	for {
		a.step++
		a.pause(seconds(a.pauses, 1, 6))
		if a.running.Err() != nil {
			// The handler may have to finish a training step.
			syncutil.Sleep(a.alive, oneOf(a.pauses, 0, 0, 500*time.Millisecond, 3*time.Second))
		}
		began := time.Now()
		if err := do(a.alive, "save", a.saveChecked); err != nil || a.running.Err() != nil {
			return err
		}
		// SIGTERM interrupts the rest, and leads to the last save.
		if err := a.afterSave(began); err != nil && a.running.Err() == nil {
			return err
		}
		if a.endsEvery > 0 && a.step%a.endsEvery == 0 {
			return nil
		}
	}
}

// flushWithNewClient is the last line of the job's script.
func (j *job) flushWithNewClient(ctx context.Context) error {
	c, err := j.sim.dialKvctl(ctx, j.dir)
	if err != nil {
		return err
	}
	defer c.Close()
	return j.sim.flush(ctx, c)
}

// afterSave appends to the log, deletes older checkpoints, and sometimes flushes.
func (a *attempt) afterSave(saveBegan time.Time) error {
	if err := do(a.running, "append", a.appendToLog); err != nil {
		return err
	}
	if err := do(a.running, "delete", a.deleteOld); err != nil {
		return err
	}
	if a.step%a.flushEvery != 0 && !a.hurries.Load() {
		return nil
	}
	ctx, cancel := context.WithTimeout(a.running, callTimeout)
	defer cancel()
	if err := a.sim.flush(ctx, a.ranks[0]); err != nil {
		return err
	}
	a.sim.logf("%s has flushed step %d", a.name, a.step)
	a.mu.Lock()
	a.flushed = saveBegan
	a.mu.Unlock()
	a.pause(seconds(a.pauses, 0, 8)) // It evaluates the model.
	return nil
}

func do(ctx context.Context, what string, f func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := f(ctx); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	return nil
}

// pause stands for computation, which SIGTERM cuts short.
func (a *attempt) pause(d time.Duration) {
	if a.hurries.Load() {
		d = min(d, time.Second)
	}
	syncutil.Sleep(a.running, d)
}

// resume reads the checkpoint with the newest marker.
func (a *attempt) resume(ctx context.Context) error {
	newest := 0
	for item, err := range a.ranks[0].List(ctx, []byte(a.name+"/"), core.KeysOnly()) {
		if err != nil {
			return err
		}
		key := string(item.Key)
		a.files = append(a.files, key)
		if _, step := parseKey(key); isMarker(key) {
			newest = max(newest, step)
		}
	}
	a.sim.ledger.checkResume(a.jobSpec, newest)
	if newest == 0 {
		return nil
	}
	for i, rank := range a.ranks {
		key := shardKey(a.name, newest, i)
		value, err := rank.Get(ctx, []byte(key))
		if err != nil {
			return err
		}
		a.sim.ledger.checkRead(key, value.Data)
	}
	a.sim.logf("%s resumes from step %d", a.name, newest)
	return nil
}

// saveChecked saves a checkpoint, and compares the result with what health has said just before.
func (a *attempt) saveChecked(ctx context.Context) error {
	asked := time.Now()
	healthy := make(chan bool, 1)
	go func() { healthy <- a.sim.fleet.health().Verdict == health.Healthy }()
	err := a.save(ctx)
	if <-healthy && err != nil && !a.sim.bucketExplains(err, asked) && a.alive.Err() == nil {
		a.sim.checkFailedSave(a.ranks[0], asked, err)
	}
	return err
}

// save has each rank write its shard. Then one rank writes the marker, and another replaces
// "latest".
func (a *attempt) save(ctx context.Context) error {
	ranks, ranksCtx := errgroup.WithContext(ctx)
	for i, rank := range a.ranks {
		key := shardKey(a.name, a.step, i)
		data := newContents(key, a.shardBytes)
		if a.renames {
			key = tempKey(a.name, a.step, i)
		} else {
			a.files = append(a.files, key)
		}
		ranks.Go(func() error { return a.writeShard(ranksCtx, rank, key, data) })
	}
	if err := ranks.Wait(); err != nil {
		return err
	}
	// The ranks meet at a barrier, for which one of them is sometimes very late.
	a.pause(oneOf[time.Duration](a.pauses, 0, 0, 1, 3, 20) * time.Second)
	if err := a.complete(ctx); err != nil {
		return err
	}
	a.sim.logf("%s has saved step %d", a.name, a.step)
	return a.put(ctx, a.ranks[0], latestKey(a.name))
}

// complete gives the shards their final names, and the checkpoint its marker.
func (a *attempt) complete(ctx context.Context) error {
	if a.renames && a.bulk {
		return a.renameCheckpoint(ctx)
	}
	if a.renames {
		if err := a.renameShards(ctx); err != nil {
			return err
		}
	}
	marker := markerKey(a.name, a.step)
	a.files = append(a.files, marker)
	return a.put(ctx, a.ranks[len(a.ranks)-1], marker)
}

// renameShards has the first rank give all shards their final names.
func (a *attempt) renameShards(ctx context.Context) error {
	for i := range a.ranks {
		temp, final := tempKey(a.name, a.step, i), shardKey(a.name, a.step, i)
		a.files = append(a.files, final)
		w := a.sim.ledger.beginRename(temp, final)
		_, err := a.ranks[0].Rename(ctx, []byte(temp), []byte(final))
		a.sim.ledger.end(w, err == nil)
		isBucketFault := errors.Is(err, kvd.ErrOriginDenied) || errors.Is(err, kvd.ErrOriginUnavailable)
		if isBucketFault && a.sim.ledger.isInBucket(temp) { // another program may have replaced it there
			return fmt.Errorf("%w: %w", errUploadedSource, err)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (a *attempt) writeShard(ctx context.Context, rank *session, key string, data []byte) error {
	return a.write(key, data, func() error {
		w, err := rank.Create(ctx, []byte(key))
		if err != nil {
			return err
		}
		defer w.Abort()
		for part := range slices.Chunk(data, len(data)/4) {
			if _, err := w.Write(part); err != nil {
				return err
			}
			a.pause(a.saveTime / 4)
		}
		return w.Close()
	})
}

// put writes a file that contains the current step.
func (a *attempt) put(ctx context.Context, rank *session, key string) error {
	data := []byte(strconv.Itoa(a.step))
	return a.write(key, data, func() error {
		_, err := rank.Put(ctx, []byte(key), data)
		return err
	})
}

func (a *attempt) appendToLog(ctx context.Context) error {
	key := a.logKey(a.step)
	line := newContents(fmt.Sprint(key, "@", a.step), a.lineBytes)
	if len(line) == 0 {
		line = fmt.Appendln(nil, "step", a.step)
	}
	if !slices.Contains(a.files, key) {
		a.files = append(a.files, key)
	}
	return a.write(key, line, func() error {
		_, err := a.ranks[a.step%len(a.ranks)].Append(ctx, []byte(key), line)
		return err
	})
}

// deleteOld deletes the files that are older than the checkpoints that the job keeps, markers
// first.
func (a *attempt) deleteOld(ctx context.Context) error {
	var steps []int
	for _, key := range a.files {
		if _, step := parseKey(key); isMarker(key) {
			steps = append(steps, step)
		}
	}
	slices.Sort(steps)
	oldestKept := steps[max(0, len(steps)-a.keep)]
	isOld := func(key string) bool {
		_, step := parseKey(key)
		return step != 0 && step < oldestKept
	}
	if a.bulk {
		return a.deleteTree(ctx, isOld)
	}
	for _, markers := range []bool{true, false} {
		for _, key := range slices.Clone(a.files) {
			if !isOld(key) || isMarker(key) != markers {
				continue
			}
			err := a.write(key, nil, func() error {
				_, err := a.ranks[0].Delete(ctx, []byte(key))
				return err
			})
			if err != nil && !errors.Is(err, kvd.ErrNotFound) {
				return err
			}
			a.files = slices.DeleteFunc(a.files, func(other string) bool { return other == key })
		}
	}
	return nil
}

// write records a call that writes data to a file, or deletes it if data is nil.
func (j *job) write(key string, data []byte, call func() error) error {
	w := j.sim.ledger.begin(key, data)
	err := call()
	j.sim.ledger.end(w, err == nil)
	if err == nil {
		select {
		case j.written <- w:
		default:
		}
	}
	return err
}
