package check

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/history"
)

func TestLostWriteOrderPreservesVerdict(t *testing.T) {
	rnd := rand.New(rand.NewPCG(20261301, 1))
	verdicts := map[bool]int{}
	lost := 0
	for round := range 4000 {
		var ops []*history.Op
		valueOf := map[uint64]uint64{}
		for i := range 3 + rnd.IntN(7) {
			call := int64(rnd.IntN(24))
			op := &history.Op{
				ID:      uint64(i),
				Process: i,
				Call:    call,
				Return:  call + 1 + int64(rnd.IntN(8)),
				Value:   100 + uint64(i),
				Outcome: history.Unknown,
			}
			v := 10 * uint64(1+rnd.IntN(3))
			switch rnd.IntN(8) {
			case 0, 1:
				op.Kind = history.Add
			case 2:
				op.Kind = history.Put
			case 3:
				op.Kind = history.Del
			case 4:
				op.Kind, op.Outcome = history.Get, history.Absent
			case 5:
				op.Kind, op.Outcome, op.Version = history.Add, history.Conflict, v
			case 6:
				op.Kind, op.Outcome, op.Version, op.Expect = history.Drop, history.OK, v, v-10*uint64(rnd.IntN(2))
			default:
				if valueOf[v] == 0 {
					op.Kind, op.Outcome, op.Version = history.Add, history.OK, v
					valueOf[v] = op.Value
				} else {
					op.Kind, op.Outcome, op.Version, op.Got = history.Get, history.OK, v, valueOf[v]
				}
			}
			ops = append(ops, op)
		}
		ordered := operations(ops, valueOf)
		free := operations(ops, valueOf)
		for i := range free {
			in := free[i].Input.(input)
			if in.turn > 0 {
				lost++
			}
			in.turn = 0
			free[i].Input = in
		}
		want := porcupine.CheckOperations(model, free)
		require.Equal(t, want, porcupine.CheckOperations(model, ordered), "round %d: %v", round, ops)
		verdicts[want]++
	}
	require.Greater(t, verdicts[true], 200, "%v", verdicts)
	require.Greater(t, verdicts[false], 200, "%v", verdicts)
	require.Greater(t, lost, 4000)
}

// TestManyLostWritesAreDecided checks that the search stays tractable when many clients time out on
// the same lock.
func TestManyLostWritesAreDecided(t *testing.T) {
	const lost = 40
	var ops []*history.Op
	valueOf := map[uint64]uint64{}
	at := int64(0)
	add := func(op *history.Op, until int64) {
		at++
		op.ID, op.Process, op.Call, op.Return = uint64(len(ops)), len(ops), at, until
		if op.Return == 0 {
			at++
			op.Return = at
		}
		ops = append(ops, op)
	}
	for i := range lost {
		add(&history.Op{Kind: history.Add, Value: uint64(1000 + i), Outcome: history.Unknown}, 1000)
	}
	for i := range uint64(30) {
		add(&history.Op{Kind: history.Add, Value: i + 1, Version: 10 * (i + 1), Outcome: history.OK}, 0)
		valueOf[10*(i+1)] = i + 1
		add(&history.Op{Kind: history.Drop, Expect: 10 * (i + 1), Version: 10*(i+1) + 1, Outcome: history.OK}, 0)
	}
	require.Equal(t, porcupine.Ok, porcupine.CheckOperationsTimeout(model, operations(ops, valueOf), time.Minute))
	// A read of a deleted version must also be detected before the timeout.
	add(&history.Op{Kind: history.Get, Got: 3, Version: 30, Outcome: history.OK}, 0)
	require.Equal(t, porcupine.Illegal, porcupine.CheckOperationsTimeout(model, operations(ops, valueOf), time.Minute))
}

func TestReducePreservesVerdict(t *testing.T) {
	seed := uint64(20261201)
	rnd := rand.New(rand.NewPCG(seed, 1))
	verdicts := map[bool]int{}
	reduced := 0
	for range 3000 {
		var ops []*history.Op
		valueOf := map[uint64]uint64{}
		for i := range 2 + rnd.IntN(9) {
			call := int64(rnd.IntN(24))
			op := &history.Op{ID: uint64(i), Process: i, Call: call, Return: call + 1 + int64(rnd.IntN(16))}
			switch v := uint64(1 + rnd.IntN(3)); rnd.IntN(4) {
			case 0:
				if valueOf[10*v] == 0 {
					op.Kind, op.Value, op.Version, op.Outcome = history.Put, v, 10*v, history.OK
					valueOf[10*v] = v
					break
				}
				fallthrough
			case 1:
				op.Kind, op.Got, op.Version, op.Outcome = history.Get, v, 10*v, history.OK
			default:
				op.Kind, op.Value, op.Version, op.Outcome = history.Add, 100+uint64(i), 10*v, history.Conflict
			}
			ops = append(ops, op)
		}
		all := operations(ops, valueOf)
		few := reduce(all)
		reduced += len(all) - len(few)
		want := porcupine.CheckOperations(model, all)
		require.Equal(t, want, porcupine.CheckOperations(model, few), "seed %d: %v", seed, ops)
		verdicts[want]++
	}
	require.Greater(t, verdicts[true], 20, "%v", verdicts)
	require.Greater(t, verdicts[false], 100, "%v", verdicts)
	require.NotZero(t, reduced)
}
