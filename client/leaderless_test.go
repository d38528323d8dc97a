package client

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A node that answers, but waits for a leader in vain, is told from one that does not
// answer; what it waits for is said by its own word.
func TestWaitedInVain(t *testing.T) {
	for name, x := range map[string]struct {
		shards []*kvdv1.ShardStatus
		hangs  bool
		want   string // "": it does not answer at all
	}{
		"no leader":    {[]*kvdv1.ShardStatus{{Shard: 0}, {Shard: 1, LeaderNode: 1}}, false, "it answers, and knows no leader of group 0 (the cluster's own)"},
		"another":      {[]*kvdv1.ShardStatus{{Shard: 0, LeaderNode: 7}}, false, "it answers, and waited in vain for node 7, which leads group 0 (the cluster's own) by its word"},
		"itself":       {[]*kvdv1.ShardStatus{{Shard: 0, LeaderNode: 1}}, false, "it answers, and leads group 0 (the cluster's own), but has not done this in time: does it reach the other nodes?"},
		"not shown":    {nil, false, "it answers, and waited in vain for the leader of group 0 (the cluster's own)"},
		"hangs itself": {nil, true, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := &surveyNode{membersFail: true, hangStatus: x.hangs, hanging: &gauge{}, status: &kvdv1.StatusResponse{ClusterId: "c", NodeId: 1, Shards: x.shards}}
			a := surveyNodes(t, 2*time.Second, n)
			if x.want == "" {
				_, err := a.Members(ctxFor(t, 4*time.Second))
				require.ErrorIs(t, err, ErrUnavailable)
				require.NotErrorIs(t, err, ErrNoLeader)
				require.ErrorContains(t, err, "did not answer in time")
				return
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
			defer cancel()
			var said WaitInfo
			a.OnWait(func(w WaitInfo) { said = w; cancel() })
			_, err := a.Members(ctx)
			require.ErrorIs(t, err, context.Canceled)
			require.Equal(t, "list the members", said.Op)
			require.Positive(t, said.Elapsed)
			require.Positive(t, said.Remaining)
			require.ErrorIs(t, said.Err, ErrNoLeader)
			require.ErrorIs(t, said.Err, ErrUnavailable)
			require.EqualError(t, said.Err, "node at "+a.cfg.Endpoints[0]+": "+x.want)
		})
	}
}

// What is said in the end begins with the leader that is missing, though a node that hangs
// was asked first; and what a node said in time is not forgotten for a call that was cut short.
func TestNoLeaderGivenUp(t *testing.T) {
	missing := &rpcError{class: ErrNoLeader, text: "node at b: it knows no leader"}
	silent := &rpcError{class: ErrUnavailable, text: "node at a did not answer in time"}
	err := retriesExhausted(context.Background(), sortFailures([]string{"a", "b", "c"}, map[string]error{"a": silent, "b": missing}))
	require.ErrorIs(t, err, ErrNoLeader)
	require.EqualError(t, err, "node at b: it knows no leader; node at a did not answer in time")
	err = retriesExhausted(context.Background(), sortFailures([]string{"a", "b"}, map[string]error{"a": silent}))
	require.NotErrorIs(t, err, ErrNoLeader)
	denied := &rpcError{class: ErrDenied, text: "node at c: denied"}
	err = retriesExhausted(context.Background(), []error{missing, denied})
	require.False(t, errors.Is(err, ErrNoLeader), "no leader mends that")
	require.ErrorIs(t, err, ErrDenied)

	n := &surveyNode{status: &kvdv1.StatusResponse{ClusterId: "c", NodeId: 1, Shards: []*kvdv1.ShardStatus{{Shard: 0}}}, membersFail: true}
	a := surveyNodes(t, 2*time.Second, n)
	_, err = a.Members(ctxFor(t, 5*time.Second)) // ends in the midst of the third call
	require.ErrorIs(t, err, ErrNoLeader)
	require.EqualError(t, err, "list the members: node at "+a.cfg.Endpoints[0]+": it answers, and knows no leader of group 0 (the cluster's own)")
}
