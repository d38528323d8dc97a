package check

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/history"
)

func TestComposedValues(t *testing.T) {
	const a, b = history.ComposedPrefix + "a", history.ComposedPrefix + "b"
	// In these histories, a write's ID is also its version.
	write := func(kind history.Kind, key string, id uint64) history.Op {
		return history.Op{Kind: kind, Key: key, Value: id, Version: id, Outcome: history.OK}
	}
	move := func(kind history.Kind, id, sourceVersion uint64) history.Op {
		op := write(kind, b, id)
		op.Source = a
		op.Expect = sourceVersion
		return op
	}
	get := func(key string, id uint64, pieces ...uint64) history.Op {
		return history.Op{Kind: history.Get, Key: key, Got: id, Version: id, Pieces: pieces, Outcome: history.OK}
	}
	with := func(outcome history.Outcome, op history.Op) history.Op {
		op.Outcome = outcome
		op.Version = 0
		return op
	}
	absent := history.Op{Kind: history.Get, Key: a, Outcome: history.Absent}
	put := write(history.Put, a, 1)

	for name, c := range map[string]struct {
		ops  []history.Op
		want string // the kind of the first finding
	}{
		"append and copy": {ops: []history.Op{
			put, write(history.Append, a, 2), get(a, 2, 1, 2), move(history.Copy, 3, 2), get(b, 3, 1, 2),
		}},
		"rename": {ops: []history.Op{put, move(history.Rename, 2, 1), absent, get(b, 2, 1)}},
		"append after rename": {ops: []history.Op{
			put, move(history.Rename, 2, 0), write(history.Append, a, 3), get(a, 3, 3),
		}},
		"append after unknown append": {ops: []history.Op{
			put, with(history.Unknown, write(history.Append, a, 2)), write(history.Append, a, 3), get(a, 3, 1, 2, 3),
		}},
		"lost append": {[]history.Op{
			put, write(history.Append, a, 2), get(a, 2, 1, 2), write(history.Append, a, 3), get(a, 3, 1, 3),
		}, KindCompose},
		"repeated append":  {[]history.Op{put, write(history.Append, a, 2), get(a, 2, 1, 2, 2)}, KindCompose},
		"changed contents": {[]history.Op{put, get(a, 1, 7)}, KindCompose},
		"copy of another version": {[]history.Op{
			put, write(history.Put, a, 2), move(history.Copy, 3, 2), get(b, 3, 1),
		}, KindCompose},
		"rename keeps its source": {[]history.Op{put, move(history.Rename, 2, 1), get(a, 1, 1)}, KindCompose},
		"failed rename deletes its source": {[]history.Op{
			put, with(history.Fail, move(history.Rename, 2, 1)), absent,
		}, KindLinearizable},
		"copy deletes its source": {[]history.Op{put, move(history.Copy, 2, 1), absent}, KindLinearizable},
	} {
		t.Run(name, func(t *testing.T) {
			h := &history.History{End: &history.End{}}
			for i, op := range c.ops {
				op.ID = uint64(i + 1)
				op.Shard = 1
				op.Call = int64(2*i + 1)
				op.Return = op.Call + 1
				h.Ops = append(h.Ops, &op)
			}
			findings := Analyze(h, Options{}).Findings
			if c.want == "" {
				require.Empty(t, findings)
				return
			}
			require.NotEmpty(t, findings)
			require.Equal(t, c.want, findings[0].Kind, "%v", findings)
		})
	}
}

func TestLeakedChunks(t *testing.T) {
	report := Analyze(&history.History{End: &history.End{Leaked: 3}}, Options{})
	require.Equal(t, Violation, report.Verdict)
	require.Equal(t, KindLeak, report.Findings[0].Kind)
}
