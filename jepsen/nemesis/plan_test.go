package nemesis

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/jepsen/env"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestSeedsGiveTheSamePlan(t *testing.T) {
	for seed := range uint64(20) {
		a := Plan(seed, Kinds(), 2*time.Minute, 3, 1)
		require.Equal(t, a, Plan(seed, Kinds(), 2*time.Minute, 3, 1))
		require.NotEqual(t, a, Plan(seed+1, Kinds(), 2*time.Minute, 3, 1))
		// A shorter plan is a prefix of a longer one, so early failures reproduce in short runs.
		longer := Plan(seed, Kinds(), 3*time.Minute, 3, 1)
		for i, lane := range a {
			require.Equal(t, lane, longer[i][:len(lane)])
		}
	}
}

func TestPlanCoversEveryKind(t *testing.T) {
	lanes := Plan(7, append(Kinds(), lossKinds...), 8*time.Minute, 5, 1)
	require.NotEmpty(t, lanes[0])
	require.NotEmpty(t, lanes[1])
	require.NotEmpty(t, lanes[2])
	for i, class := range laneKinds {
		seen := map[string]int{}
		var end time.Duration
		for _, e := range lanes[i] {
			require.Contains(t, class, e.Kind)
			require.GreaterOrEqual(t, e.At, end, "faults of one lane do not overlap")
			require.Less(t, e.At, 8*time.Minute)
			require.GreaterOrEqual(t, e.For, span[e.Kind][0])
			require.LessOrEqual(t, e.For, span[e.Kind][1])
			require.ElementsMatch(t, []uint64{1, 2, 3, 4, 5, 6}, e.Order, "the order must include the spare")
			require.Equal(t, e.Order[0], e.Node)
			end = e.At + e.For
			seen[e.Kind]++
		}
		require.Len(t, seen, len(class), "every kind must be scheduled")
	}
	require.Empty(t, Plan(7, nil, time.Minute, 3, 1)[0])
	require.Empty(t, Plan(7, []string{Kill}, time.Minute, 3, 1)[1])
	for _, e := range Plan(7, []string{Kill}, time.Minute, 3, 1)[0] {
		require.ElementsMatch(t, []uint64{1, 2, 3}, e.Order, "only membership faults add a spare")
	}
}

func TestEveryKindHasASpan(t *testing.T) {
	for _, k := range Kinds() {
		require.Contains(t, span, k)
		require.Less(t, span[k][0], span[k][1])
	}
}

func TestParseKinds(t *testing.T) {
	all, err := ParseKinds("all")
	require.NoError(t, err)
	require.Len(t, all, len(Kinds()))
	some, err := ParseKinds("network,kill,kill")
	require.NoError(t, err)
	require.Len(t, some, len(networkKinds)+1)
	disk, err := ParseKinds("disk,tiny")
	require.NoError(t, err)
	require.Len(t, disk, len(chaosKinds)+1)
	for _, k := range disk {
		require.Equal(t, k != Tiny, NeedsChaos(k))
	}
	members, err := ParseKinds("membership,kill")
	require.NoError(t, err)
	require.Equal(t, []string{Churn, Drain, Kill, Moves, Replace}, members)
	for _, k := range members {
		require.Equal(t, k != Kill, NeedsSpare(k))
	}
	none, err := ParseKinds("none")
	require.NoError(t, err)
	require.Empty(t, none)
	_, err = ParseKinds("kill,earthquake")
	require.ErrorContains(t, err, "earthquake")
}

// senders returns, for each node, the nodes from which it can receive.
func senders(cuts []env.Cut, nodes []uint64) map[uint64][]uint64 {
	gone := map[env.Cut]bool{}
	for _, c := range cuts {
		gone[c] = true
	}
	out := map[uint64][]uint64{}
	for _, to := range nodes {
		for _, from := range nodes {
			if !gone[env.Cut{From: hostOf(from), To: hostOf(to)}] {
				out[to] = append(out[to], from)
			}
		}
	}
	return out
}

func TestCuts(t *testing.T) {
	const outgoing, incoming = 0, 1  // the modes of oneWay
	type hears = map[uint64][]uint64 // for each node, those whose packets reach it
	three, five := []uint64{1, 2, 3}, []uint64{1, 2, 3, 4, 5}
	for _, c := range []struct {
		name  string
		nodes []uint64
		cuts  []env.Cut
		want  hears
	}{
		{name: "halves of three", nodes: three, cuts: halves(three), want: hears{1: {1}, 2: {2, 3}, 3: {2, 3}}},
		{
			name:  "halves of five",
			nodes: five,
			cuts:  halves(five),
			want:  hears{1: {1, 2}, 2: {1, 2}, 3: {3, 4, 5}, 4: {3, 4, 5}, 5: {3, 4, 5}},
		},
		{name: "bridge of three", nodes: three, cuts: bridge(three), want: hears{1: {1, 3}, 2: {2, 3}, 3: {1, 2, 3}}},
		{
			name:  "bridge of five",
			nodes: five,
			cuts:  bridge(five),
			want:  hears{1: {1, 2, 5}, 2: {1, 2, 5}, 3: {3, 4, 5}, 4: {3, 4, 5}, 5: {1, 2, 3, 4, 5}},
		},
		{name: "ring of three", nodes: three, cuts: ring(three), want: hears{1: {1, 2}, 2: {2, 3}, 3: {1, 3}}},
		{
			name:  "ring of five",
			nodes: five,
			cuts:  ring(five),
			want:  hears{1: {1, 2, 3}, 2: {2, 3, 4}, 3: {3, 4, 5}, 4: {1, 4, 5}, 5: {1, 2, 5}},
		},
		{
			name:  "node 2 cannot send",
			nodes: three,
			cuts:  oneWay(2, three, outgoing),
			want:  hears{1: {1, 3}, 2: {1, 2, 3}, 3: {1, 3}},
		},
		{
			name:  "node 2 cannot receive",
			nodes: three,
			cuts:  oneWay(2, three, incoming),
			want:  hears{1: {1, 2, 3}, 2: {2}, 3: {1, 2, 3}},
		},
		{
			name:  "node 2 is isolated",
			nodes: three,
			cuts:  partition([]uint64{2}, others(2, three)),
			want:  hears{1: {1, 3}, 2: {2}, 3: {1, 3}},
		},
	} {
		require.Equal(t, c.want, senders(c.cuts, c.nodes), c.name)
	}
}

func TestCutsFromClients(t *testing.T) {
	const both, requests, responses = 0, 1, 2 // modes
	const firstClient, allClients = 0, 1      // seeds
	clients := []string{"local", "remote"}
	require.ElementsMatch(t, []env.Cut{
		{From: "local", To: "n2"}, {From: "n2", To: "local"}, {From: "remote", To: "n2"}, {From: "n2", To: "remote"},
	},
		fromClients(2, clients, both, allClients))
	require.ElementsMatch(t, []env.Cut{{From: "local", To: "n2"}}, fromClients(2, clients, requests, firstClient))
	require.ElementsMatch(t,
		[]env.Cut{{From: "n2", To: "local"}, {From: "n2", To: "remote"}}, fromClients(2, clients, responses, allClients))
}

func TestTempo(t *testing.T) {
	count := func(tempo float64) (n int) {
		for _, lane := range Plan(3, []string{Kill, Stop, Halves}, 10*time.Second, 3, tempo) {
			end := time.Duration(0)
			for _, e := range lane {
				require.GreaterOrEqual(t, e.At, end)
				require.GreaterOrEqual(t, e.For, faster(span[e.Kind][0], tempo))
				require.LessOrEqual(t, e.For, faster(span[e.Kind][1], tempo))
				end = e.At + e.For
			}
			n += len(lane)
		}
		return n
	}
	require.Greater(t, count(4), 2*count(1))
	for seed := range uint64(50) {
		for _, tempo := range []float64{0.5, 1, 4} {
			require.NotEmpty(t, Plan(seed, []string{Kill}, MinDuration(tempo), 3, tempo)[0])
		}
	}
}
