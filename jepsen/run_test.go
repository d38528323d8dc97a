package main

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/rpc"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/check"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestNodeThatDiesAtStart checks that if a node exits during startup, the run fails with that
// node's log output instead of a timeout.
func TestNodeThatDiesAtStart(t *testing.T) {
	dir := t.TempDir()
	script := func(name, text string) string {
		path := filepath.Join(dir, name)
		require.NoError(t, os.WriteFile(path, []byte("#!/bin/sh\n"+text+"\n"), 0o700))
		return path
	}
	// The node exits immediately and the worker never becomes ready.
	dies := script("kvd", "echo bad flag --bogus; exit 4")
	waits := script("worker", "exec cat 3>&1 >&2")
	f := &flags{
		workload:    "register",
		nemesis:     "none",
		transport:   "mixed",
		length:      time.Second,
		nodes:       3,
		shards:      1,
		concurrency: 1,
		keys:        1,
		minSize:     16,
		maxSize:     16,
		opTimeout:   time.Second,
		network:     "loopback",
		arena:       "64MiB",
		artifacts:   dir,
		dataDir:     t.TempDir(),
		programs:    &binaries{kvd: dies, worker: waits},
	}
	r, err := f.newRun(func(string, ...any) {})
	require.NoError(t, err)
	began := time.Now()
	_, err = r.run(context.Background())
	require.ErrorContains(t, err, "(exit status 4): bad flag --bogus")
	require.NotErrorIs(t, err, context.DeadlineExceeded)
	require.Less(t, time.Since(began), startTimeout)
}

// TestUntilSeen checks that a run ends only when its minimum duration has elapsed and every fault
// kind has had an observable effect, whichever happens last.
func TestUntilSeen(t *testing.T) {
	seen := func(kind string) func(*goal) {
		return func(g *goal) { g.record(history.Fault{Kind: kind, Seen: true}) }
	}
	unseen := func(g *goal) { g.record(history.Fault{Kind: "drain"}) }
	for name, steps := range map[string][]func(*goal){
		"seen last":   {seen("kill"), (*goal).longEnough, unseen, seen("kill"), seen("drain")},
		"length last": {unseen, seen("drain"), seen("kill"), seen("kill"), (*goal).longEnough},
	} {
		ended := 0
		g := newGoal([]string{"kill", "drain"}, func() { ended++ })
		for i, step := range steps {
			step(g)
			require.Equal(t, i == len(steps)-1, ended > 0, "%s, step %d", name, i)
		}
	}
	f := flags{length: 2 * time.Second}
	require.Equal(t, 2*time.Second, f.longest())
	f.untilSeen = time.Minute
	require.Equal(t, time.Minute, f.longest())
}

func TestArtifactDirsAreUnique(t *testing.T) {
	name := filepath.Join(t.TempDir(), "register-shm-1-0102-030405")
	var wg sync.WaitGroup
	made := make([]string, 10)
	errs := make([]error, len(made))
	for i := range made {
		wg.Go(func() { made[i], errs[i] = newDir(name) })
	}
	wg.Wait()
	want := []string{name}
	for i := range made {
		require.NoError(t, errs[i])
		if i > 0 {
			want = append(want, fmt.Sprintf("%s-%d", name, i+1))
		}
	}
	require.ElementsMatch(t, want, made)
	_, err := newDir(filepath.Join(name, "not", "there"))
	require.ErrorIs(t, err, os.ErrNotExist)

	f := &flags{
		workload:  "register",
		transport: "shm",
		artifacts: filepath.Join(t.TempDir(), "new", "one"),
		dataDir:   t.TempDir(),
	}
	seen := map[string]bool{}
	for range 3 {
		r := &run{f: f}
		require.NoError(t, r.makeDirs())
		require.False(t, seen[r.dir], r.dir)
		seen[r.dir] = true
	}
}

const fakeWorkerVar = "JEPSEN_FAKE_WORKER"

// The test binary doubles as a fake worker backed by an in-memory map.
func init() {
	if mode := os.Getenv(fakeWorkerVar); mode != "" {
		fakeWorker(mode)
		os.Exit(0)
	}
}

func fakeWorker(mode string) {
	if mode == "panics" {
		crashOnPanic()
		go func() { panic("boom") }()
		select {}
	}
	service := &fakeService{mode: mode, has: map[string]stored{}, refused: map[string]int{}}
	methods := rpc.NewServer()
	if err := methods.RegisterName("Worker", service); err != nil {
		panic(err)
	}
	methods.ServeConn(struct {
		io.Reader
		io.WriteCloser
	}{os.Stdin, os.Stdout})
}

type stored struct{ value, version uint64 }

// fakeService answers a worker's calls from memory.
type fakeService struct {
	mode string

	mu      sync.Mutex
	has     map[string]stored
	version uint64
	gets    uint64
	healed  bool
	refused map[string]int // failed final reads, by key
}

func (*fakeService) Connect(worker.Config, *bool) error { return nil }

func (f *fakeService) Handle(q *worker.Request, a *worker.Response) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	a.Op = q.Op
	switch op := q.Op; {
	case q.Status:
		a.Status = &worker.Status{Reachable: []uint64{1, 2, 3}}
		for n := range uint64(3) {
			a.Status.Replicas = append(a.Status.Replicas, worker.Replica{Node: n + 1, Shard: 1, Applied: 9})
		}
		switch f.mode {
		case "unreachable":
			a.Status.Reachable = a.Status.Reachable[:2]
		case "behind":
			a.Status.Replicas[2].Applied = 8
		}
	case q.Stats:
		a.Stats = &worker.Stats{Gets: map[string]uint64{"shm": f.gets}}
	case f.mode == "dies":
		os.Exit(0)
	default:
		op.Call, op.Shard, op.Outcome = worker.Now(), 1, history.OK
		v, there := f.has[op.Key]
		// The harness writes probe keys after it heals the cluster.
		f.healed = f.healed || strings.HasPrefix(op.Key, "probe/")
		switch {
		case f.mode == "stuck" && strings.HasPrefix(op.Key, "probe/"):
			op.Outcome, op.Err = history.Fail, "no leader"
		case f.healed && !strings.HasPrefix(op.Key, "probe/") &&
			(f.mode == "unreadable" || (f.mode == "flaky" && f.refused[op.Key] < finalTries-1)):
			f.refused[op.Key]++
			op.Outcome, op.Err = history.Fail, "timeout"
		case op.Kind == history.Put:
			f.version++
			op.Version = f.version
			f.has[op.Key] = stored{op.Value, f.version}
		case op.Kind == history.Get && there:
			f.gets++
			op.Got, op.Version = v.value, v.version
		case op.Kind == history.Get:
			op.Outcome = history.Absent
		default:
			op.Outcome = history.Fail
		}
		op.Return = worker.Now()
	}
	return nil
}

// fakeRun is the result of a run with fake nodes and workers.
type fakeRun struct {
	h            *history.History
	end          *history.End
	began, ended int64
	healed       int64         // when the faults were removed
	final        []*history.Op // expected final reads
}

func runFake(t *testing.T, mode string) fakeRun {
	t.Helper()
	dir := t.TempDir()
	bin := filepath.Join(dir, "node")
	require.NoError(t, os.WriteFile(bin, []byte("#!/bin/sh\nexec sleep 1000\n"), 0o700))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var p fakeRun
	stalls := mode == "stuck" || mode == "unreachable" || mode == "behind" || mode == "dies"
	logf := func(format string, args ...any) {
		t.Logf(format, args...)
		if !strings.HasPrefix(format, "removed all faults") {
			return
		}
		p.healed = worker.Now()
		if stalls {
			cancel() // do not wait for progress that cannot happen
		}
	}
	f := &flags{
		workload:    "register",
		nemesis:     "none",
		transport:   "shm",
		length:      time.Second,
		seed:        3,
		nodes:       3,
		shards:      1,
		concurrency: 3,
		rate:        300,
		keys:        4,
		minSize:     16,
		maxSize:     64,
	}
	if stalls {
		f.length /= 5 // a short run suffices, because no operation has to succeed
	}
	r, err := f.newRun(logf)
	require.NoError(t, err)
	r.env, err = env.New(env.Config{
		Binary:  bin,
		Self:    bin,
		DataDir: dir,
		LogDir:  dir,
		Nodes:   3,
		Shards:  1,
		Clients: []string{"local"},
	})
	require.NoError(t, err)
	defer func() { require.NoError(t, r.close()) }()
	for _, n := range r.env.Nodes {
		require.NoError(t, n.Start())
	}
	start := func(host string) *worker.Worker {
		cmd := exec.Command(os.Args[0])
		cmd.Env = append(os.Environ(), fakeWorkerVar+"="+mode)
		w, err := worker.Start(ctx, worker.Config{Name: host}, cmd, r.env.Starter(host))
		require.NoError(t, err)
		return w
	}
	r.ctl = start(env.Control)
	w := start("local")
	r.workers = append(r.workers, w)
	r.clients = append(r.clients, clientRef{w, 0, "one", "shm"}, clientRef{w, 1, "two", "shm"})
	r.rec, err = history.Create(filepath.Join(dir, "history.jsonl"), r.header(false))
	require.NoError(t, err)
	if mode == "works" {
		require.NoError(t, r.awaitProgress(ctx)) // as a real run does at startup
	}
	p.began = worker.Now()
	p.end = r.execute(ctx)
	p.ended = worker.Now()
	p.h, err = r.rec.Close(p.end)
	require.NoError(t, err)
	for _, ops := range r.load.Final(f.concurrency) {
		p.final = append(p.final, ops...)
	}
	ids := map[uint64]bool{}
	for _, op := range p.h.Ops {
		require.LessOrEqual(t, p.began, op.Call)
		require.LessOrEqual(t, op.Call, op.Return)
		require.LessOrEqual(t, op.Return, p.ended)
		require.False(t, ids[op.ID], "duplicate operation %d", op.ID)
		ids[op.ID] = true
	}
	return p
}

func TestRunEndsWithFinalReads(t *testing.T) {
	p := runFake(t, "works")
	require.Empty(t, p.end.Progress)
	require.False(t, p.end.Stopped)
	require.Contains(t, p.end.Counts, "milliseconds from healing to progress")
	var last, want []string
	for _, op := range p.h.Ops {
		if op.Call > p.healed {
			last = append(last, fmt.Sprintf("%s %s", op.Kind, op.Key))
		}
	}
	for _, op := range p.final {
		want = append(want, fmt.Sprintf("%s %s", op.Kind, op.Key))
	}
	require.NotEmpty(t, want)
	require.ElementsMatch(t, want, last)
	require.Greater(t, len(p.h.Ops), len(last), "the history must contain more than the final reads")
	require.Equal(t, check.Pass, check.Analyze(p.h, check.Options{Coverage: coverage(p.h)}).Verdict)

	completed := uint64(0)
	for _, op := range p.h.Ops {
		if op.Kind == history.Get && op.Outcome == history.OK && op.Call < p.healed {
			completed++
		}
	}
	require.NotZero(t, completed)
	require.Equal(t, map[string]uint64{"shm": completed}, p.end.Gets, "probes and final reads must not be counted")
}

// TestFinalReadsThatFail checks that final reads are retried and that a persistent failure
// invalidates the run.
func TestFinalReadsThatFail(t *testing.T) {
	testutil.Slow(t)
	for mode, want := range map[string]check.Verdict{"flaky": check.Pass, "unreadable": check.Broken} {
		p := runFake(t, mode)
		tries, completed := map[string]int{}, map[string]bool{}
		for _, op := range p.h.Ops {
			if op.Call > p.healed {
				tries[fmt.Sprintf("%d %s", op.Process, op.Key)]++
				completed[op.Key] = completed[op.Key] || op.Outcome != history.Fail
			}
		}
		require.NotEmpty(t, completed, mode)
		for key, ok := range completed {
			require.Equal(t, want == check.Pass, ok, "%s: %s", mode, key)
		}
		r := check.Analyze(p.h, check.Options{Coverage: coverage(p.h)})
		require.Equal(t, want, r.Verdict, "%s: %v", mode, r.Problems)
		if want == check.Pass {
			continue
		}
		require.Equal(t, finalTries, slices.Max(slices.Collect(maps.Values(tries))), mode)
		require.Contains(t, strings.Join(r.Problems, "\n"), "5 attempts", mode)
	}
}

// TestRunWithoutProgress checks that a run is invalid if, after the faults are removed, writes fail
// or a node is unreachable or lagging.
func TestRunWithoutProgress(t *testing.T) {
	for mode, message := range map[string]string{
		"stuck":       "0 of 1 shards",
		"unreachable": "only nodes [1 2]",
		"behind":      "node 3 has applied the log of shard 1 up to index 8, want 9",
	} {
		p := runFake(t, mode)
		require.Contains(t, p.end.Progress, message, mode)
		r := check.Analyze(p.h, check.Options{Coverage: coverage(p.h)})
		require.Equal(t, check.Broken, r.Verdict, mode)
		require.Contains(t, strings.Join(r.Problems, "\n"), message, mode)
	}
}

// TestWorkerCrash checks that a dead worker's writes are recorded as indeterminate.
func TestWorkerCrash(t *testing.T) {
	p := runFake(t, "dies")
	require.NotEmpty(t, p.h.Ops)
	for _, op := range p.h.Ops {
		want := history.Fail
		if op.Kind.Writes() {
			want = history.Unknown
		}
		require.Equal(t, want, op.Outcome, "%s", op.Kind)
		require.NotEmpty(t, op.Err)
	}
	require.NotEmpty(t, p.end.Progress)
	require.NotEmpty(t, p.end.Crashes, "the dead worker must be reported")
	require.Equal(t, check.Broken, check.Analyze(p.h, check.Options{}).Verdict)
}
