package check

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/history"
)

func TestRevisions(t *testing.T) {
	type listing = map[string]uint64
	rewrite := func(key string, value uint64) history.Op {
		return history.Op{Kind: history.Rewrite, Key: key, Value: value}
	}
	refresh := func(id string, l listing) history.Op {
		return history.Op{Kind: history.Refresh, Opened: id, Listing: l}
	}
	current := func(id string, l listing, items ...history.Item) history.Op {
		return history.Op{Kind: history.Epoch, Opened: id, Listing: l, Items: items}
	}
	at := func(id string, l listing, items ...history.Item) history.Op {
		op := current(id, l, items...)
		op.Revision = id
		return op
	}
	// Operations follow one another, unless they begin with the history.
	early := func(op history.Op) history.Op {
		op.Call = 1
		return op
	}
	byDefault := func(client string, op history.Op) history.Op {
		op.Client = client
		op.Consistency = history.DefaultLevel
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
		"old revision after a refresh": {ops: []history.Op{
			replace, refresh(
				"new", fresh,
			), at("old", old, got("a", 1), changed, got("c", 0)), current("new", fresh, got("a", 3)),
		}},
		"current revision before a refresh": {ops: []history.Op{replace, current("old", old, changed)}},
		"refresh during a rewrite": {
			ops: []history.Op{early(replace), current("old", old), early(refresh("old", old))},
		},
		"deletion": {
			ops: []history.Op{rewrite("a", 0), refresh("new", listing{"b": 2}), at("old", old, changed)},
		},
		"another client lags by default": {
			ops: []history.Op{replace, refresh("new", fresh), byDefault("other", current("old", old))},
		},
		"origin error": {ops: []history.Op{at("old", old, history.Item{Key: "a", Failed: true})}},

		"revision changes":     {[]history.Op{replace, at("old", fresh)}, "different listings"},
		"revision shrinks":     {[]history.Op{at("old", listing{"a": 1})}, "different listings"},
		"newer contents":       {[]history.Op{replace, at("old", old, got("a", 3))}, "read value 3"},
		"listed key is absent": {[]history.Op{rewrite("a", 0), at("old", old, got("a", 0))}, "read value 0"},
		"unlisted key":         {[]history.Op{rewrite("c", 3), at("old", old, got("c", 3))}, "read value 3"},
		"needless ErrChanged":  {[]history.Op{at("old", old, changed), replace}, "but it had not"},
		"refresh misses one":   {[]history.Op{replace, refresh("old", old)}, "did not have"},
		"refresh loses a key":  {[]history.Op{refresh("new", listing{"a": 1})}, "did not have"},
		"head moves back":      {[]history.Op{replace, refresh("new", fresh), current("old", old)}, "did not have"},
		"value of the future":  {[]history.Op{refresh("new", fresh), replace}, "did not have"},
		"phantom":              {[]history.Op{refresh("new", listing{"a": 1, "b": 2, "c": 9})}, "never written"},
		"mixed chunks": {[]history.Op{at("old", old, history.Item{Key: "a", Got: 1, Corruption: "differs"})},
			"corrupted"},
		"a client misses its own refresh": {
			[]history.Op{replace, refresh("new", fresh), byDefault("", current("old", old))}, "did not have",
		},
		"damaged index": {[]history.Op{{Kind: history.Epoch, Corruption: "damaged"}}, "corruption"},
		"another revision": {[]history.Op{{Kind: history.Epoch, Revision: "new", Opened: "old", Listing: old}},
			"instead"},
	} {
		t.Run(name, func(t *testing.T) {
			h := &history.History{End: &history.End{}}
			for i, op := range append([]history.Op{rewrite("a", 1), rewrite("b", 2), refresh("old", old)}, c.ops...) {
				op.ID = uint64(i + 1)
				op.Outcome = history.OK
				op.Return = int64(10*i + 15)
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
