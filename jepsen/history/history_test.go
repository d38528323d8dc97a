package history

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRoundTrip(t *testing.T) {
	path := filepath.Join(t.TempDir(), "history.jsonl")
	header := Header{Workload: "register", Nemesis: "all", Seed: 1 << 63, Settings: map[string]string{"time": "1s"}}
	rec, err := Create(path, header)
	require.NoError(t, err)
	op := &Op{
		ID:          1,
		Process:     2,
		Client:      "c",
		Transport:   "shm",
		Kind:        Get,
		Consistency: "stale",
		Key:         "k",
		Call:        5,
		Return:      6,
		Outcome:     OK,
		Got:         3,
		Version:     4,
		Shard:       1,
	}
	list := &Op{
		ID:      2,
		Kind:    List,
		Key:     "d/",
		Call:    7,
		Return:  9,
		Outcome: OK,
		Items:   []Item{{Key: "d/a", Got: 5, Version: 6, Shard: 2}},
	}
	rec.Op(op)
	rec.Fault(Fault{Kind: "kill", Nodes: []uint64{2}, Start: 1, End: 2, Seen: true, Detail: "leader"})
	rec.Op(list)
	h, err := rec.Close(&End{Gets: map[string]uint64{"shm": 1}})
	require.NoError(t, err)
	again, err := ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, h, again)
	require.Equal(t, []*Op{op, list}, again.Ops)
}

func TestDamagedFiles(t *testing.T) {
	const (
		run = `{"run":{"workload":"a"}}` + "\n"
		op  = `{"op":{"id":1,"process":0,"client":"c","transport":"","kind":"get","key":"k","shard":1,"call":1,"return":2,"outcome":"ok"}}` +
			"\n"
		end = `{"end":{"call":1,"progress":"","gets":{}}}` + "\n"
	)
	_, err := Read(strings.NewReader(run + op + end))
	require.NoError(t, err, "the undamaged history must be valid")
	with := func(old, replacement string) string {
		require.Equal(t, 1, strings.Count(op, old), old)
		return run + strings.Replace(op, old, replacement, 1)
	}
	for name, text := range map[string]string{
		"has 2 of":                     strings.TrimSuffix(run, "}\n") + "," + op[1:],
		"has 0 of":                     run + `{"op":null}`,
		"after the end":                run + end + end,
		"unexpected EOF":               run + end + op[:20],
		"duplicate operation 1":        run + op + op,
		"header":                       op,
		`kind "grab"`:                  with(`"get"`, `"grab"`),
		`outcome "okay"`:               with(`"ok"`, `"okay"`),
		`consistency "Stale"`:          with(`"kind"`, `"consistency":"Stale","kind"`),
		`get with outcome "unknown"`:   with(`"ok"`, `"unknown"`),
		`get with outcome "conflict"`:  with(`"ok"`, `"conflict"`),
		`put with consistency "stale"`: with(`"kind":"get"`, `"consistency":"stale","kind":"put"`),
		"return time 2 is before":      with(`"call":1`, `"call":3`),
		`key "k" of shard 0`:           with(`"shard":1,`, `"consistency":"stale",`),
		`key "" of shard 1`:            with(`"key":"k",`, ``),
		"get with 1 items":             with(`"kind"`, `"items":[{"key":"k","shard":1}],"kind"`),
		`item 1 has key "" of shard 0`: with(`"kind":"get"`, `"items":[{"key":"k","shard":1},null],"kind":"list"`),
		"fault kill ends at 1":         run + `{"fault":{"kind":"kill","start":2,"end":1,"seen":true}}`,
	} {
		_, err := Read(strings.NewReader(text))
		require.ErrorContains(t, err, name)
	}
	for name, text := range map[string]string{
		"empty":            "",
		"no header":        `{"op":{"id":1,"process":0,"client":"c","transport":"","kind":"get","call":1,"return":2,"outcome":"ok"}}`,
		"two headers":      `{"run":{"workload":"a"}}` + "\n" + `{"run":{"workload":"a"}}`,
		"truncated header": `{"run":{"workload":"a"`,
		"truncated entry":  `{"run":{"workload":"a"}}` + "\n" + `{"op":{"id":1,` + "\n" + op,
		"unknown field":    `{"run":{"workload":"a","color":"red"}}`,
		"empty entry":      `{"run":{"workload":"a"}}` + "\n{}",
	} {
		_, err := Read(strings.NewReader(text))
		require.Error(t, err, name)
	}
	h, err := Read(strings.NewReader(`{"run":{"workload":"a"}}`))
	require.NoError(t, err)
	require.Nil(t, h.End, "a history truncated between lines has no end record")
	whole := run + op + end
	for cut := len(run); cut < len(whole)-1; cut++ { // the last byte is only a newline
		h, err = Read(strings.NewReader(whole[:cut]))
		require.NoError(t, err, whole[:cut])
		require.Nil(t, h.End)
	}
	require.Len(t, h.Ops, 1)
	_, err = ReadFile(filepath.Join(t.TempDir(), "none"))
	require.ErrorIs(t, err, os.ErrNotExist)
}
