package main

import (
	"context"
	"net"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
)

// fakeMembers is a server that reports a configurable member list.
type fakeMembers struct {
	kvdv1.UnimplementedClusterServer
	list func() []*kvdv1.MemberStatus
}

func (f *fakeMembers) Members(context.Context, *kvdv1.MembersRequest) (*kvdv1.MembersResponse, error) {
	return &kvdv1.MembersResponse{Members: f.list()}, nil
}

func (f *fakeMembers) Rebalance(context.Context, *kvdv1.RebalanceRequest) (*kvdv1.RebalanceResponse, error) {
	return &kvdv1.RebalanceResponse{}, nil
}

func (f *fakeMembers) serve(t *testing.T) *client.Admin {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	s := grpc.NewServer()
	kvdv1.RegisterClusterServer(s, f)
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = s.Serve(l) // returns when the server is stopped
	}()
	t.Cleanup(func() { s.Stop(); <-done })
	a, err := client.DialAdmin(client.Config{Endpoints: []string{l.Addr().String()}})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, a.Close()) })
	return a
}

const (
	isActive   = kvdv1.NodeState_NODE_STATE_ACTIVE
	isDraining = kvdv1.NodeState_NODE_STATE_DRAINING
)

// voting returns a live meta group voter that has no shard replicas.
func voting(id uint64, state kvdv1.NodeState) *kvdv1.MemberStatus {
	return &kvdv1.MemberStatus{Node: &kvdv1.NodeRecord{NodeId: id, State: state}, Voter: true, Live: true}
}

func TestQuorumWithout(t *testing.T) {
	learns := func(m *kvdv1.MemberStatus) *kvdv1.MemberStatus { m.Voter = false; return m }
	silent := func(m *kvdv1.MemberStatus) *kvdv1.MemberStatus { m.Live = false; return m }
	restarts := func(m *kvdv1.MemberStatus) *kvdv1.MemberStatus { m.Node.LeadersOnly = true; return m }
	for what, x := range map[string]struct {
		list []*kvdv1.MemberStatus
		node uint64
		want string // empty if the node is safe to stop
	}{
		"one of three":                  {[]*kvdv1.MemberStatus{voting(1, isActive), voting(2, isDraining), voting(3, isActive)}, 2, ""},
		"two of three":                  {[]*kvdv1.MemberStatus{voting(1, isActive), voting(2, isDraining), voting(3, isDraining)}, 3, "1 of its 3 voters"},
		"both demoted to learners":      {[]*kvdv1.MemberStatus{voting(1, isActive), learns(voting(2, isDraining)), learns(voting(3, isDraining))}, 3, ""},
		"another voter unreachable":     {[]*kvdv1.MemberStatus{voting(1, isActive), voting(2, isDraining), silent(voting(3, isActive))}, 2, "it needs 2"},
		"leaders only":                  {[]*kvdv1.MemberStatus{voting(1, isActive), restarts(voting(2, isDraining)), voting(3, isActive)}, 2, ""},
		"leaders only, two of three":    {[]*kvdv1.MemberStatus{voting(1, isActive), restarts(voting(2, isDraining)), restarts(voting(3, isDraining))}, 3, "1 of its 3 voters"},
		"leaders only, one of two":      {[]*kvdv1.MemberStatus{voting(1, isActive), restarts(voting(2, isDraining))}, 2, "1 of its 2 voters"},
		"no known voters":               {[]*kvdv1.MemberStatus{learns(voting(1, isActive))}, 1, ""},
		"only voter":                    {[]*kvdv1.MemberStatus{voting(1, isDraining), learns(voting(2, isActive))}, 1, "0 of its 1 voters"},
		"another voter decommissioning": {[]*kvdv1.MemberStatus{voting(1, isActive), voting(2, isDraining), voting(3, kvdv1.NodeState_NODE_STATE_DECOMMISSIONING)}, 2, "1 of its 3"},
	} {
		want := quorumWithout(x.list, x.node)
		if x.want == "" {
			require.Empty(t, want, what)
			continue
		}
		require.Contains(t, want, x.want, what)
	}
}

// A drain waits until the meta group has a quorum without the node.
func TestDrainAwaitsMetaQuorum(t *testing.T) {
	calls := 0
	f := &fakeMembers{list: func() []*kvdv1.MemberStatus {
		list := []*kvdv1.MemberStatus{voting(1, isActive), voting(2, isDraining), voting(3, isDraining)}
		if calls++; calls > 2 {
			list[1].Voter, list[2].Voter = false, false
		}
		return list
	}}
	a := f.serve(t)
	l := &drainRun{s: &settings{timeout: 10 * time.Second}, node: 3, wait: time.Minute}
	require.NoError(t, l.awaitEmpty(context.Background(), &cobra.Command{}, a))
	require.Equal(t, 3, calls)

	calls = -1000
	l.wait = 500 * time.Millisecond
	err := l.awaitEmpty(context.Background(), &cobra.Command{}, a)
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.ErrorContains(t, err, "meta group")
	require.Equal(t, exitUnavailable, exitCode(err))

	// A leaders-only drain keeps the node's vote, so it fails instead of waiting.
	l.leadersOnly, l.wait = true, time.Minute
	err = l.awaitEmpty(context.Background(), &cobra.Command{}, a)
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.ErrorIs(t, err, errNotSafe)
}
