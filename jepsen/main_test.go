package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/jepsen/check"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/nemesis"
	"github.com/kvd-io/kvd/jepsen/workload"
)

// cleanup removes shared test fixtures.
var cleanup = func() {}

func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		cleanup()
		os.Exit(code)
	}))
}

// analyze runs the command on a saved history.
func analyze(t *testing.T, path string) (line string, err error) {
	t.Helper()
	cmd := newCommand()
	var out bytes.Buffer
	cmd.SetOut(&out)
	cmd.SetErr(&bytes.Buffer{})
	cmd.SetArgs([]string{"--analyze", path})
	err = cmd.ExecuteContext(context.Background())
	return out.String(), err
}

func saved(t *testing.T, change func(h *history.Header, ops []*history.Op, end *history.End)) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "history.jsonl")
	header := history.Header{
		Workload: "register",
		Nemesis:  "none",
		Seed:     3,
		Settings: map[string]string{"transport": "shm"},
	}
	ops := []*history.Op{
		{ID: 1, Kind: history.Put, Key: "k", Value: 1, Call: 1, Return: 2, Outcome: history.OK, Version: 10, Shard: 1},
		{ID: 2, Kind: history.Get, Key: "k", Call: 3, Return: 4, Outcome: history.OK, Got: 1, Version: 10, Shard: 1},
	}
	end := &history.End{Gets: map[string]uint64{"shm": 1}}
	change(&header, ops, end)
	rec, err := history.Create(path, header)
	require.NoError(t, err)
	for _, op := range ops {
		rec.Op(op)
	}
	_, err = rec.Close(end)
	require.NoError(t, err)
	return path
}

func TestAnalyzeSavedHistory(t *testing.T) {
	path := saved(t, func(*history.Header, []*history.Op, *history.End) {})
	line, err := analyze(t, path)
	require.NoError(t, err, line)
	require.Contains(t, line, "PASS")
	for _, name := range []string{"recheck-verdict.txt", "recheck-report.json", "recheck-timeline.html"} {
		st, err := os.Stat(filepath.Join(filepath.Dir(path), name))
		require.NoError(t, err)
		require.NotZero(t, st.Size(), name)
	}
}

func TestVerdictsAndExitCodes(t *testing.T) {
	for name, c := range map[string]struct {
		change  func(h *history.Header, ops []*history.Op, end *history.End)
		want    check.Verdict
		code    int
		message string
	}{
		"violation": {
			change: func(_ *history.Header, ops []*history.Op, _ *history.End) {
				ops[1].Outcome = history.Absent
			},
			want:    check.Violation,
			code:    exitViolation,
			message: "linearizability",
		},
		"nothing": {
			change: func(_ *history.Header, ops []*history.Op, _ *history.End) {
				ops[1].Outcome = history.Fail
			},
			want:    check.Broken,
			code:    exitBroken,
			message: "nothing was tested",
		},
		"not shm": {
			change: func(_ *history.Header, _ []*history.Op, end *history.End) {
				end.Gets = map[string]uint64{"grpc": 1}
			},
			want:    check.Broken,
			code:    exitBroken,
			message: "over shm",
		},
		"not verbs": {
			change: func(h *history.Header, _ []*history.Op, end *history.End) {
				h.Settings["transport"], end.Gets = "verbs", map[string]uint64{"tcp": 1, "grpc": 1}
			},
			want:    check.Broken,
			code:    exitBroken,
			message: "over verbs",
		},
		"no progress": {
			change: func(_ *history.Header, _ []*history.Op, end *history.End) {
				end.Progress = "stuck"
			},
			want:    check.Broken,
			code:    exitBroken,
			message: "no progress",
		},
		"no fault": {
			change: func(h *history.Header, _ []*history.Op, _ *history.End) {
				h.Schedule = []json.RawMessage{[]byte(`{"kind":"kill"}`)}
			},
			want:    check.Broken,
			code:    exitBroken,
			message: "no fault was observed",
		},
		"no fault planned": {
			change: func(h *history.Header, _ []*history.Op, _ *history.End) {
				h.Nemesis = "all"
			},
			want:    check.Broken,
			code:    exitBroken,
			message: "no fault was observed",
		},
		"skipped fault": {
			change: func(h *history.Header, _ []*history.Op, _ *history.End) {
				h.Nemesis, h.Skipped = "kill,halves", []string{"halves"}
			},
			want:    check.Broken,
			code:    exitBroken,
			message: "nemesis kill,halves (without halves: unsupported here)",
		},
	} {
		line, err := analyze(t, saved(t, c.change))
		var v verdictError
		require.ErrorAs(t, err, &v, name)
		require.Equal(t, c.want, v.verdict, name)
		require.Equal(t, c.code, v.code(), name)
		require.Contains(t, line, c.message, name)
	}
	require.Equal(t, exitUnknown, verdictError{check.Undecided}.code())
}

// TestArtifactWriteFailure checks that the verdict is printed even if the artifacts cannot be
// written. A failing verdict keeps its exit code, and a passing run exits with an error.
func TestArtifactWriteFailure(t *testing.T) {
	for _, missing := range []string{"recheck-verdict.txt", "recheck-report.json", "recheck-timeline.html"} {
		for want, change := range map[check.Verdict]func(*history.Header, []*history.Op, *history.End){
			check.Pass:      func(*history.Header, []*history.Op, *history.End) {},
			check.Violation: func(_ *history.Header, ops []*history.Op, _ *history.End) { ops[1].Outcome = history.Absent },
		} {
			path := saved(t, change)
			dir := filepath.Dir(path)
			// a directory makes the file write fail, even for root
			require.NoError(t, os.Mkdir(filepath.Join(dir, missing), 0o700))
			line, err := analyze(t, path)
			require.Contains(t, line, string(want))
			require.ErrorContains(t, err, missing)
			var v verdictError
			require.Equal(t, want != check.Pass, errors.As(err, &v), "%v", err)
			if want != check.Pass {
				require.Equal(t, exitViolation, v.code())
			}
			if missing == "recheck-verdict.txt" {
				continue
			}
			text, err := os.ReadFile(filepath.Join(dir, "recheck-verdict.txt"))
			require.NoError(t, err)
			require.Contains(t, string(text), "failed to write")
			require.Contains(t, string(text), string(want))
		}
	}
}

func TestSuiteArtifactWriteFailure(t *testing.T) {
	for verdict, isVerdict := range map[check.Verdict]bool{check.Pass: false, check.Broken: true, check.Violation: true} {
		f := &flags{workload: "register,once", nemesis: "none", transport: "shm"}
		var out bytes.Buffer
		err := f.runAll(t.Context(), &out, func(*flags) (*outcome, error) {
			return &outcome{&history.History{}, &check.Report{Verdict: verdict}}, syscall.ENOSPC
		})
		require.ErrorIs(t, err, syscall.ENOSPC)
		var v verdictError
		require.Equal(t, isVerdict, errors.As(err, &v), verdict)
		require.Contains(t, out.String(), string(verdict))
	}
}

// TestAnalyzeDamagedHistories checks that a malformed history is an error rather than a verdict,
// and that a truncated one is BROKEN.
func TestAnalyzeDamagedHistories(t *testing.T) {
	for name, change := range map[string]func(h *history.Header, ops []*history.Op, end *history.End){
		`workload "bank"`: func(h *history.Header, _ []*history.Op, _ *history.End) { h.Workload = "bank" },
		`transport "pigeon"`: func(h *history.Header, _ []*history.Op, _ *history.End) {
			h.Settings["transport"] = "pigeon"
		},
		`transport ""`:        func(h *history.Header, _ []*history.Op, _ *history.End) { h.Settings = nil },
		`fault "rain"`:        func(h *history.Header, _ []*history.Op, _ *history.End) { h.Nemesis = "rain" },
		"is before call time": func(_ *history.Header, ops []*history.Op, _ *history.End) { ops[0].Call = 9 },
		`outcome "okay"`: func(_ *history.Header, ops []*history.Op, _ *history.End) {
			ops[1].Consistency, ops[1].Outcome = "stale", "okay"
		},
		`key "k" of shard 0`: func(_ *history.Header, ops []*history.Op, _ *history.End) {
			ops[1].Consistency, ops[1].Shard = "stale", 0
		},
		`item 0 has key ""`: func(_ *history.Header, ops []*history.Op, _ *history.End) {
			ops[1].Kind, ops[1].Items = history.List, []history.Item{{}}
		},
		"duplicate operation 1": func(_ *history.Header, ops []*history.Op, _ *history.End) { ops[1].ID = 1 },
	} {
		line, err := analyze(t, saved(t, change))
		require.ErrorContains(t, err, name)
		var v verdictError
		require.NotErrorAs(t, err, &v, "%s: %s", name, line)
		require.Empty(t, line)
	}
	path := saved(t, func(*history.Header, []*history.Op, *history.End) {})
	b, err := os.ReadFile(path)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(path, b[:len(b)-9], 0o600))
	line, err := analyze(t, path)
	require.ErrorIs(t, err, verdictError{check.Broken})
	require.Contains(t, line, "the history has no end")
}

// panicWriter simulates a bug in the harness.
type panicWriter struct{}

func (panicWriter) Write([]byte) (int, error) { panic("boom") }

// TestPanic checks that a panic is converted to an error. An unrecovered panic exits with code 2,
// which is also the exit code for the UNKNOWN verdict.
func TestPanic(t *testing.T) {
	for _, args := range [][]string{
		{"--analyze", saved(t, func(*history.Header, []*history.Op, *history.End) {})}, {"--plan"},
	} {
		cmd := newCommand()
		cmd.SetOut(panicWriter{})
		cmd.SetErr(panicWriter{})
		cmd.SetArgs(args)
		err := cmd.ExecuteContext(context.Background())
		require.ErrorContains(t, err, "panic: boom")
		var v verdictError
		require.NotErrorAs(t, err, &v)
	}
}

// TestGoroutinePanic checks that an unrecovered panic ends the process with a signal, rather than
// with an exit code that could be mistaken for a verdict.
func TestGoroutinePanic(t *testing.T) {
	cmd := exec.Command(os.Args[0])
	cmd.Dir = t.TempDir() // for a possible core dump
	cmd.Env = append(os.Environ(), fakeWorkerVar+"=panics")
	out, err := cmd.CombinedOutput()
	var exit *exec.ExitError
	require.ErrorAs(t, err, &exit)
	require.Contains(t, string(out), "panic: boom")
	require.Equal(t, -1, exit.ExitCode(), "%v", err)
}

func TestFaultsThatWereNotSeen(t *testing.T) {
	h := &history.History{Header: history.Header{
		Schedule: []json.RawMessage{[]byte(`{"kind":"kill"}`), []byte(`{"kind":"stop"}`), []byte(`{"kind":"oom"}`)},
	}}
	h.Faults = []history.Fault{{Kind: "kill", Seen: true}, {Kind: "kill"}, {Kind: "stop"}, {Kind: "stop"}, {Kind: "oom"}}
	require.Equal(t, []string{"fault stop was injected 2 times but had no observable effect"}, neverSeen(h))
	h.Faults[2].Interrupted = true
	require.Empty(t, neverSeen(h), "interrupted faults must not count")
	h.Faults = []history.Fault{{Kind: "stop", Interrupted: true}}
	require.Equal(t, []string{"no fault was observed"}, neverSeen(h))
}

// TestRunsWithoutFaults checks that a run is rejected if none of the requested faults can occur.
func TestRunsWithoutFaults(t *testing.T) {
	for name, c := range map[string]struct {
		nemesis string
		length  time.Duration
		message string // expected error, if any
		skipped []string
	}{
		"no faults":    {nemesis: "none", length: time.Second},
		"shortest run": {nemesis: "kill", length: nemesis.MinDuration(1)},
		"some faults unavailable": {
			nemesis: "kill,halves,fail-sync", length: time.Minute, skipped: []string{"fail-sync", "halves"},
		},
		"too short": {nemesis: "kill", length: 2 * time.Second, message: "--time 2s: too short"},
		"too short for the available fault": {
			nemesis: "halves,kill",
			length:  2 * time.Second,
			message: "too short",
			skipped: []string{"halves"},
		},
		"all faults unavailable": {
			nemesis: "network",
			length:  time.Minute,
			message: "--nemesis network",
			skipped: []string{
				"bridge", "client-leader", "flap", "halves", "isolate-leader", "one-way", "ring",
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			for seed := range uint64(50) {
				f := &flags{
					workload: "register",
					nemesis:  c.nemesis,
					length:   c.length,
					tempo:    1,
					nodes:    3,
					seed:     seed,
					programs: &binaries{},
				}
				r, err := f.newRun(func(string, ...any) {})
				require.NoError(t, err)
				r.env = &env.Env{}
				err = r.planFaults()
				if c.message == "" {
					require.NoError(t, err, c.nemesis)
				} else {
					require.ErrorContains(t, err, c.message)
				}
				require.Equal(t, c.skipped, r.skipped)
				require.Equal(t, c.skipped, r.header(false).Skipped)
			}
		})
	}
}

// TestPlanIsPortable checks that every environment runs the schedule printed by --plan, minus the
// faults it does not support.
func TestPlanIsPortable(t *testing.T) {
	for seed := range uint64(20) {
		args := []string{"--nemesis", "all", "--time", "40s", "--seed", strconv.FormatUint(seed, 10)}
		cmd := newCommand()
		var shown bytes.Buffer
		cmd.SetOut(&shown)
		cmd.SetErr(&bytes.Buffer{})
		cmd.SetArgs(append(args, "--plan"))
		require.NoError(t, cmd.Execute())
		for name, place := range map[string]struct {
			chaos bool
			env   *env.Env
			not   []string
		}{
			"bare":    {chaos: false, env: &env.Env{NoCgroups: os.ErrPermission}, not: []string{"oom", "disk", "network"}},
			"cgroups": {chaos: true, env: &env.Env{}, not: []string{"network"}},
		} {
			f := &flags{
				workload: "register",
				nemesis:  "all",
				length:   40 * time.Second,
				tempo:    1,
				nodes:    3,
				seed:     seed,
				programs: &binaries{chaos: place.chaos},
			}
			r, err := f.newRun(func(string, ...any) {})
			require.NoError(t, err)
			r.env = place.env
			r.skipByFlags()
			require.NoError(t, r.planFaults())
			not, err := nemesis.ParseKinds(strings.Join(place.not, ","))
			require.NoError(t, err)
			var want []string
			for line := range strings.Lines(shown.String()) {
				if !slices.Contains(not, strings.Fields(line)[3]) {
					want = append(want, line)
				}
			}
			require.Equal(t, strings.Join(want, ""), planText(r.lanes), "%s, seed %d", name, seed)
		}
	}
}

// TestFaultsBySize checks which faults are skipped with a single node or replica.
func TestFaultsBySize(t *testing.T) {
	for name, c := range map[string]struct {
		nodes, replication int
		skipped            []string
	}{
		"one node":            {nodes: 1, replication: 0, skipped: []string{"isolate-leader", "replace", "transfer"}},
		"one replica":         {nodes: 3, replication: 1, skipped: []string{"replace", "transfer"}},
		"three replicas":      {nodes: 3, replication: 3, skipped: nil},
		"default replication": {nodes: 7, replication: 0, skipped: nil},
	} {
		t.Run(name, func(t *testing.T) {
			f := &flags{
				workload:    "register",
				nemesis:     "kill,replace,transfer,isolate-leader",
				length:      time.Minute,
				nodes:       c.nodes,
				replication: c.replication,
				programs:    &binaries{},
			}
			r, err := f.newRun(func(string, ...any) {})
			require.NoError(t, err)
			r.skipByFlags()
			require.Equal(t, c.skipped, r.skipped)
		})
	}
	require.Equal(t, []int{1, 3, 5, 5},
		[]int{
			(&flags{nodes: 1}).replicas(), (&flags{nodes: 3}).replicas(), (&flags{nodes: 5}).replicas(),
			(&flags{nodes: 7}).replicas(),
		})
	require.Equal(t, 1, (&flags{nodes: 7, replication: 1}).replicas())
}

// TestGetsDuringStops checks that duringStops counts only the one-sided gets served while a node
// was confirmed to be suspended by SIGSTOP.
func TestGetsDuringStops(t *testing.T) {
	h := &history.History{Faults: []history.Fault{
		{Kind: "stop", Seen: true, Gets: map[string]uint64{"shm": 5, "grpc": 100}},
		{Kind: "stop", Seen: true, Gets: map[string]uint64{"tcp": 7}},
		{Kind: "stop", Seen: true, Gets: map[string]uint64{"shm": 6}},
		{Kind: "stop", Gets: map[string]uint64{"shm": 1000}},
		{Kind: "kill", Seen: true, Gets: map[string]uint64{"shm": 1000}},
	}}
	h.Ops = append(h.Ops, &history.Op{Kind: history.Get, Transport: "shm", Outcome: history.OK, Call: 1, Return: 2})
	require.EqualValues(t, 11, duringStops(h))
}

func TestControlTimeLimit(t *testing.T) {
	in := controlResult{by: "a test"}.within(controlLimit)
	require.NoError(t, in.err)
	require.Equal(t, controlLimit, in.took)
	late := controlResult{by: "a test"}.within(controlLimit + time.Second)
	require.ErrorContains(t, late.err, "caught by a test, but only after 121 s: want at most 120 s")
	missed := controlResult{err: os.ErrNotExist}.within(2 * controlLimit)
	require.ErrorIs(t, missed.err, os.ErrNotExist, "the original error must be kept")
	require.True(t, timeForAnotherRun(controlLimit-controlTime, controlTime))
	require.False(t, timeForAnotherRun(controlLimit-controlTime, controlTime+1))
}

func TestBadFlags(t *testing.T) {
	good := saved(t, func(*history.Header, []*history.Op, *history.End) {})
	for _, args := range [][]string{
		{"--workload", "bank"}, {"--nemesis", "rain"}, {"--transport", "pigeon"}, {"--nodes", "4"},
		{"--nodes", "3", "--replication", "5"}, {"--replication", "2"}, {"--keys", "0"},
		{"--time", "0s"}, {"--min-size", "1"}, {"--net", "moon"}, {"--rate", "-1"}, {"--rate", "NaN"},
		{"--rate", "Inf"}, {"--analyze", "/does/not/exist"},
		{"--plan", "--time", "2s"}, {"--plan", "--nemesis", "upgrade"}, {"--analyze", good, "--control", "all"},
		{"--analyze", good, "--plan"}, {"--control", "all", "--plan"},
		{"--addresses", "10.0.0.1,10.0.0.2"}, {"--addresses", "10.0.0.1,10.0.0.2,10.0.0.3", "--net", "namespaces"},
	} {
		cmd := newCommand()
		cmd.SetArgs(args)
		cmd.SetOut(&bytes.Buffer{})
		cmd.SetErr(&bytes.Buffer{})
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		require.Error(t, cmd.ExecuteContext(ctx), "%v", args)
		cancel()
	}
}

func TestPlanIsPrinted(t *testing.T) {
	print := func(seed string) string {
		cmd := newCommand()
		var out bytes.Buffer
		cmd.SetOut(&out)
		cmd.SetArgs([]string{"--plan", "--seed", seed})
		require.NoError(t, cmd.Execute())
		return out.String()
	}
	require.Equal(t, print("4"), print("4"))
	require.NotEqual(t, print("4"), print("5"))
	require.Contains(t, print("4"), "network")
}

func TestWorstVerdict(t *testing.T) {
	rows := func(vs ...check.Verdict) []*outcome {
		var out []*outcome
		for _, v := range vs {
			out = append(out, &outcome{
				&history.History{Faults: []history.Fault{{Kind: "kill", Seen: true}}}, &check.Report{Verdict: v, Operations: 5},
			})
		}
		return out
	}
	require.NoError(t, worst(rows(check.Pass, check.Pass)))
	require.Equal(t, verdictError{check.Broken}, worst(rows(check.Pass, check.Broken)))
	require.Equal(t, verdictError{check.Undecided}, worst(rows(check.Undecided, check.Broken)))
	require.Equal(t, verdictError{check.Violation}, worst(rows(check.Undecided, check.Violation, check.Pass)))
	require.Equal(t, []string{"stop"}, unseen([]*outcome{
		{h: &history.History{
			Faults: []history.Fault{{Kind: "kill", Seen: true}, {Kind: "stop"}, {Kind: "oom", Interrupted: true}},
		}},
		{h: &history.History{Faults: []history.Fault{{Kind: "kill"}}}},
	}))
	text := summaryTable(rows(check.Pass, check.Undecided))
	require.Contains(t, text, "UNKNOWN")
	require.Contains(t, text, "10")
	require.Contains(t, text, "kill 2")
}

// TestInterruptedSuite checks that a suite with unfinished runs does not pass.
func TestInterruptedSuite(t *testing.T) {
	passed := &outcome{&history.History{}, &check.Report{Verdict: check.Pass}}
	violation := &outcome{&history.History{}, &check.Report{Verdict: check.Violation}}
	for name, c := range map[string]struct {
		runs    []*outcome // nil for a run interrupted during startup
		code    int        // exit code
		message string
	}{
		"after the first run": {runs: []*outcome{passed}, code: exitBroken, message: "1 of 3 runs"},
		"before the last run": {runs: []*outcome{passed, passed, nil}, code: exitBroken, message: "2 of 3 runs"},
		"after the last run":  {runs: []*outcome{passed, passed, passed}, code: 0, message: ""},
		"after a violation":   {runs: []*outcome{passed, violation}, code: exitViolation, message: "2 of 3 runs"},
	} {
		ctx, interrupt := context.WithCancel(t.Context())
		f := &flags{workload: "register", nemesis: "none", transport: "all", seed: 7}
		var made []*flags
		var out bytes.Buffer
		err := f.runAll(ctx, &out, func(one *flags) (*outcome, error) {
			made = append(made, one)
			if len(made) == len(c.runs) {
				interrupt()
			}
			if o := c.runs[len(made)-1]; o != nil {
				return o, nil
			}
			return nil, ctx.Err()
		})
		require.Len(t, made, len(c.runs), name)
		for i, one := range made {
			require.Equal(t, allTransports[i], one.transport, name)
			require.EqualValues(t, 7+i, one.seed, name)
		}
		require.Equal(t, len(c.runs) > 1, strings.Contains(out.String(), "VERDICT"), "%s: summary table: %s", name, &out)
		if c.code == 0 {
			require.NoError(t, err, name)
			continue
		}
		var v verdictError
		require.ErrorAs(t, err, &v, name)
		require.Equal(t, c.code, v.code(), name)
		require.ErrorContains(t, err, c.message, name)
	}
}

// TestSmokeHasEveryFault checks that the short runs of `make jepsen-smoke` together schedule every
// fault that the Makefile lists.
func TestSmokeHasEveryFault(t *testing.T) {
	makefile, err := os.ReadFile("../Makefile")
	require.NoError(t, err)
	setting := func(pattern string) string {
		m := regexp.MustCompile(pattern).FindSubmatch(makefile)
		require.NotNil(t, m, pattern)
		return string(m[1])
	}
	kinds, err := nemesis.ParseKinds(setting(`(?m)^SMOKE_FAULTS \?= (\S+)$`))
	require.NoError(t, err)
	first, err := strconv.ParseUint(setting(`(?m)^SMOKE_SEED \?= (\d+)$`), 10, 64)
	require.NoError(t, err)
	length, err := time.ParseDuration(setting(`--seed \$\(SMOKE_SEED\) --time (\S+)`))
	require.NoError(t, err)
	tempo, err := strconv.ParseFloat(setting(`--seed \$\(SMOKE_SEED\) .*--tempo (\S+)`), 64)
	require.NoError(t, err)
	planned := map[string]bool{}
	for i := range workload.Names() {
		faults := 0
		for _, lane := range nemesis.Plan(first+uint64(i), kinds, length, 3, tempo) {
			faults += len(lane)
			for _, f := range lane {
				planned[f.Kind] = true
			}
		}
		require.GreaterOrEqual(t, faults, 4, "too few faults in a run")
	}
	for _, k := range kinds {
		require.True(t, planned[k], "%s is never planned", k)
	}
}
