package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/history"
)

// TestNodeThatDiesAtStart checks that the error includes the node's log and is not a timeout.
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
	f := &flags{workload: "register", nemesis: "none", transport: "mixed", length: time.Second, nodes: 3, shards: 1, concurrency: 1, keys: 1, minSize: 16, maxSize: 16,
		opTimeout: time.Second, network: "loopback", arena: "64MiB", artifacts: dir, dataDir: t.TempDir(), programs: &binaries{kvd: dies, worker: waits}}
	r, err := f.newRun(func(string, ...any) {})
	require.NoError(t, err)
	began := time.Now()
	_, err = r.run(context.Background())
	require.ErrorContains(t, err, "(exit status 4): bad flag --bogus")
	require.NotErrorIs(t, err, context.DeadlineExceeded)
	require.Less(t, time.Since(began), startTimeout)
}

// TestUntilSeen checks that a run ends only after both its minimum duration and the observation of
// every fault kind, in either order.
func TestGoesOnUntilSeen(t *testing.T) {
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

func TestFoldersAreNotShared(t *testing.T) {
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

	f := &flags{workload: "register", transport: "shm", artifacts: filepath.Join(t.TempDir(), "new", "one"), dataDir: t.TempDir()}
	seen := map[string]bool{}
	for range 3 {
		r := &run{f: f}
		require.NoError(t, r.makeDirs())
		require.False(t, seen[r.dir], r.dir)
		seen[r.dir] = true
	}
}
