package check

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/history"
)

func TestCacheReaders(t *testing.T) {
	type listing = map[string]uint64
	rewrite := func(key string, value uint64) history.Op {
		return history.Op{Kind: history.Rewrite, Key: key, Value: value}
	}
	snapshot := func(id string, l listing, items ...history.Item) history.Op {
		return history.Op{Kind: history.Snapshot, Opened: id, Listing: l, Items: items}
	}
	at := func(id string, l listing, items ...history.Item) history.Op {
		return history.Op{Kind: history.Epoch, Revision: id, Opened: id, Listing: l, Items: items}
	}
	live := func(l listing, items ...history.Item) history.Op {
		return history.Op{Kind: history.Browse, Listing: l, Items: items}
	}
	// Operations follow one another, unless they begin with the history.
	early := func(op history.Op) history.Op {
		op.Call = 1
		return op
	}
	reopened := func(client string, op history.Op) history.Op {
		op.Client = client
		op.Reopens = true
		return op
	}
	afterTTL := func(op history.Op) history.Op {
		op.Return = int64(history.TTL) + 1000
		return op
	}
	got := func(key string, value uint64) history.Item { return history.Item{Key: key, Got: value} }
	changed := history.Item{Key: "a", Changed: true}
	old := listing{"a": 1, "b": 2}
	fresh := listing{"a": 3, "b": 2}
	replace := rewrite("a", 3)

	for name, c := range map[string]struct {
		ops  []history.Op // these follow the listing of revision "old"
		want string       // part of the only finding
	}{
		"old revision after a new one": {ops: []history.Op{
			replace, snapshot("new", fresh, got("a", 3)), at("old", old, got("a", 1), changed, got("c", 0)),
		}},
		"snapshot during a rewrite": {ops: []history.Op{early(replace), early(snapshot("old", old))}},
		"deletion": {
			ops: []history.Op{rewrite("a", 0), snapshot("new", listing{"b": 2}), at("old", old, changed)},
		},
		"live within the TTL":    {ops: []history.Op{replace, live(old, got("a", 1), got("a", 3), got("c", 0))}},
		"live after the TTL":     {ops: []history.Op{replace, afterTTL(live(fresh, got("a", 3)))}},
		"another client reopens": {ops: []history.Op{replace, reopened("other", live(fresh)), live(old)}},
		"live listing fails":     {ops: []history.Op{afterTTL(live(nil))}},
		"live listing of a prefix": {
			ops: []history.Op{afterTTL(history.Op{Kind: history.Browse, Key: "b", Listing: listing{"b": 2}})},
		},
		"origin error": {ops: []history.Op{at("old", old, history.Item{Key: "a", Failed: true})}},

		"revision changes":     {[]history.Op{replace, at("old", fresh)}, "different listings"},
		"revision shrinks":     {[]history.Op{at("old", listing{"a": 1})}, "different listings"},
		"newer contents":       {[]history.Op{replace, at("old", old, got("a", 3))}, "read value 3"},
		"listed key is absent": {[]history.Op{rewrite("a", 0), at("old", old, got("a", 0))}, "read value 0"},
		"unlisted key":         {[]history.Op{rewrite("c", 3), at("old", old, got("c", 3))}, "read value 3"},
		"needless ErrChanged":  {[]history.Op{at("old", old, changed), replace}, "but it had not"},
		"snapshot misses one":  {[]history.Op{replace, snapshot("old", old)}, "did not have"},
		"snapshot loses a key": {[]history.Op{snapshot("new", listing{"a": 1})}, "did not have"},
		"value of the future":  {[]history.Op{snapshot("new", fresh), replace}, "did not have"},
		"phantom":              {[]history.Op{snapshot("new", listing{"a": 1, "b": 2, "c": 9})}, "never written"},
		"mixed chunks": {[]history.Op{at("old", old, history.Item{Key: "a", Got: 1, Corruption: "differs"})},
			"corrupted"},
		"listing outlasts the TTL":  {[]history.Op{replace, afterTTL(live(old))}, "listed value 1"},
		"version outlasts the TTL":  {[]history.Op{replace, afterTTL(live(fresh, got("a", 1)))}, "read value 1"},
		"absence outlasts the TTL":  {[]history.Op{afterTTL(live(old, got("a", 0)))}, "read value 0"},
		"empty live listing":        {[]history.Op{rewrite("a", 0), afterTTL(live(listing{}))}, "listed value 0"},
		"new client lists the past": {[]history.Op{replace, reopened("", live(old))}, "listed value 1"},
		"new client reads the past": {
			[]history.Op{replace, reopened("", live(fresh)), live(fresh, got("a", 1))}, "read value 1",
		},
		"live ErrChanged": {[]history.Op{replace, live(old, changed)}, "but it had not"},
		"damaged index":   {[]history.Op{{Kind: history.Epoch, Corruption: "damaged"}}, "corruption"},
		"another revision": {[]history.Op{{Kind: history.Epoch, Revision: "new", Opened: "old", Listing: old}},
			"instead"},
	} {
		t.Run(name, func(t *testing.T) {
			h := &history.History{End: &history.End{}}
			for i, op := range append([]history.Op{rewrite("a", 1), rewrite("b", 2), snapshot("old", old)}, c.ops...) {
				op.ID = uint64(i + 1)
				op.Outcome = history.OK
				op.Return += int64(10*i + 15)
				if op.Call == 0 {
					op.Call = op.Return - 5
				}
				h.Ops = append(h.Ops, &op)
			}
			r := Analyze(h, Options{})
			if c.want == "" {
				require.Equal(t, Pass, r.Verdict, r.Findings)
				return
			}
			require.Equal(t, Violation, r.Verdict)
			require.Len(t, r.Findings, 1)
			require.Contains(t, r.Findings[0].Text, c.want)
		})
	}
}

func TestAnOutageExcusesNoStaleListing(t *testing.T) {
	ops := []*history.Op{
		{ID: 1, Kind: history.Rewrite, Key: "a", Value: 1, Call: 10, Return: 20, Outcome: history.OK},
		{ID: 2, Kind: history.Browse, Reopens: true, Listing: map[string]uint64{}, Call: 50, Return: 60, Outcome: history.OK},
	}
	outage := history.Fault{Kind: "origin-outage", Start: 30, End: 55}
	h := &history.History{Ops: ops, Faults: []history.Fault{outage}, End: &history.End{}}
	require.Len(t, Analyze(h, Options{}).Findings, 1)
}
