package health

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

const start = int64(1_700_000_000_000) // Unix milliseconds

var now = time.UnixMilli(start).Add(time.Hour)

// fixture is a cluster state that test cases modify. Nodes 1 to 3 replicate four shards, with
// leaders assigned by leaderOf.
type fixture struct{ admin.ClusterReport }

func (s *fixture) node(id uint64) *admin.NodeReport {
	for i := range s.Nodes {
		if s.Nodes[i].NodeID == id {
			return &s.Nodes[i]
		}
	}
	panic("no such node in the fixture")
}

func (s *fixture) replica(node uint64, shard uint32) *kvdv1.ShardReplica {
	for _, r := range s.node(node).Replicas {
		if r.GetShard() == shard {
			return r
		}
	}
	panic("no such replica in the fixture")
}

// leading returns the replica of the shard's initial leader.
func (s *fixture) leading(shard uint32) *kvdv1.ShardReplica { return s.replica(leaderOf(shard), shard) }

func (s *fixture) member(id uint64) *kvdv1.MemberStatus { return s.Members[id-1] }

func (s *fixture) progress(shard uint32, node uint64) *kvdv1.ReplicaProgress {
	others := s.leading(shard).GetFollowers()
	return others[slices.IndexFunc(others, func(o *kvdv1.ReplicaProgress) bool { return o.GetNodeId() == node })]
}

// kill makes a node unreachable from both the health check and its peers.
func (s *fixture) kill(id uint64) {
	n := s.node(id)
	*n = admin.NodeReport{
		NodeID:  id,
		Address: n.Address,
		Err:     errors.New("connection refused"),
	}
	if id <= uint64(len(s.Members)) {
		s.member(id).Live = false
	}
	for _, n := range s.Nodes {
		for _, r := range n.Replicas {
			for _, o := range r.GetFollowers() {
				if o.GetNodeId() == id {
					o.Active = false
				}
			}
			if r.GetLeaderNode() == id {
				r.LeaderNode = 0
			}
		}
	}
}

// lead makes the given node the shard's leader in a new term.
func (s *fixture) lead(node uint64, shard uint32, voters ...uint64) {
	for i := range s.Nodes {
		for _, r := range s.Nodes[i].Replicas {
			if r.GetShard() == shard {
				r.Leading, r.LeaderNode, r.ServedTerm, r.Followers = false, node, 0, nil
				r.Term++
				if s.Nodes[i].NodeID == node {
					makeLeader(r, node, voters)
				}
			}
		}
	}
	for i := range s.Nodes {
		if n := s.Nodes[i]; n.Err != nil {
			s.kill(n.NodeID)
		}
	}
}

func leaderOf(shard uint32) uint64 { return map[uint32]uint64{0: 1, 1: 1, 2: 2, 3: 3, 4: 1}[shard] }

func makeLeader(r *kvdv1.ShardReplica, node uint64, voters []uint64) {
	r.Leading, r.LeaderNode, r.Followers = true, node, nil
	if r.GetShard() != 0 {
		r.ServedTerm = r.GetTerm()
	}
	for _, v := range voters {
		if v != node {
			r.Followers = append(r.Followers, &kvdv1.ReplicaProgress{NodeId: v, Match: r.GetApplied(), Active: true})
		}
	}
}

func healthyCluster() *fixture {
	s := &fixture{admin.ClusterReport{At: now, ClusterID: "c"}}
	voters := []uint64{1, 2, 3}
	for _, id := range voters {
		n := admin.NodeReport{NodeID: id, Address: fmt.Sprintf("10.0.0.%d:7400", id), Status: &kvdv1.StatusResponse{
			ClusterId:         "c",
			NodeId:            id,
			Version:           "1.0",
			StartedUnixMs:     start,
			Transports:        []string{"shm", "tcp"},
			ShardCount:        4,
			Replication:       3,
			TargetReplication: 3,
		}}
		for shard := range uint32(5) {
			r := &kvdv1.ShardReplica{
				Shard:       shard,
				Term:        7,
				LeaderNode:  leaderOf(shard),
				Voters:      slices.Clone(voters),
				Applied:     50_000,
				Commit:      50_000,
				ConfigId:    1,
				ConfigAgeMs: uint64(time.Hour.Milliseconds()),
			}
			if leaderOf(shard) == id {
				makeLeader(r, id, voters)
			}
			n.Replicas = append(n.Replicas, r)
		}
		s.Nodes = append(s.Nodes, n)
		s.Members = append(s.Members, &kvdv1.MemberStatus{
			Node:     &kvdv1.NodeRecord{NodeId: id, State: kvdv1.NodeState_NODE_STATE_ACTIVE},
			Live:     true,
			Voter:    true,
			Replicas: 4,
			Leaders:  1,
		})
	}
	return s
}

// join adds an active node with no replicas.
func (s *fixture) join(id uint64) *admin.NodeReport {
	s.Nodes = append(s.Nodes, admin.NodeReport{
		NodeID:  id,
		Address: fmt.Sprintf("10.0.0.%d:7400", id),
		Status: &kvdv1.StatusResponse{
			ClusterId:         "c",
			NodeId:            id,
			Version:           "1.0",
			StartedUnixMs:     start,
			Transports:        []string{"shm", "tcp"},
			ShardCount:        4,
			Replication:       3,
			TargetReplication: 3,
		},
	})
	s.Members = append(s.Members, &kvdv1.MemberStatus{
		Node: &kvdv1.NodeRecord{NodeId: id, State: kvdv1.NodeState_NODE_STATE_ACTIVE}, Live: true,
	})
	return s.node(id)
}

// want describes a Reason that the health report must contain.
type want struct {
	level    Verdict
	code     Code
	nodes    []uint64
	shards   []uint32
	contains []string // substrings of Reason.Text
}

const minute = uint64(time.Minute / time.Millisecond)

// A checkCase changes a healthy cluster, and says what Check must then report.
type checkCase struct {
	name    string
	change  func(s *fixture)
	verdict Verdict
	reasons []want // the complete list, in order
}

func runChecks(t *testing.T, cases []checkCase) {
	documented, err := os.ReadFile("../../../docs/reference/health.md")
	require.NoError(t, err)
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			s := healthyCluster()
			c.change(s)
			r := Check(s.ClusterReport, Limits{})
			var texts []string
			for _, x := range r.Reasons {
				texts = append(texts, fmt.Sprint(x))
			}
			require.Equal(t, c.verdict, r.Verdict, strings.Join(texts, "\n"))
			require.Len(t, r.Reasons, len(c.reasons), strings.Join(texts, "\n"))
			for i, w := range c.reasons {
				got := r.Reasons[i]
				require.Equal(t, []any{w.level, w.code, w.nodes, w.shards},
					[]any{got.Level, got.Code, got.Nodes, got.Shards}, texts[i])
				require.Contains(t, string(documented), "`"+string(got.Code)+"`")
				for _, word := range w.contains {
					require.Contains(t, got.Text, word)
				}
			}
		})
	}
}

func TestCheckDisks(t *testing.T) {
	runChecks(t, []checkCase{
		{
			name: "no room for a snapshot",
			change: func(s *fixture) {
				s.progress(1, 3).Snapshot = true
				s.node(3).Status.NoRoomReason = "enlarge /d"
			},
			verdict: Degraded,
			reasons: []want{
				{
					level:    Degraded,
					code:     DiskSpace,
					nodes:    []uint64{3},
					contains: []string{"node 3 at", "cannot catch up: enlarge /d"},
				},
			},
		},
		{
			name: "no room for a rebuild",
			change: func(s *fixture) {
				s.join(4).Status.NoRoomReason = "enlarge /d"
				s.member(3).Node.ReplacedBy = 4
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: DiskSpace, nodes: []uint64{4}, contains: []string{"enlarge /d"}},
				{level: Degraded, code: NodeDamaged, nodes: []uint64{3}},
			},
		},
		{
			name:    "no room and no need for it",
			change:  func(s *fixture) { s.node(3).Status.NoRoomReason = "enlarge /d" },
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: DiskSpace, nodes: []uint64{3}, contains: []string{"enlarge /d"}},
			},
		},
		{
			name: "leader low on disk space",
			change: func(s *fixture) {
				s.node(2).Status.ReadOnly, s.node(2).Status.ReadOnlyReason = true, "/d has 3 MiB free"
			},
			verdict: Unavailable,
			reasons: []want{
				{
					level:    Unavailable,
					code:     DiskSpace,
					nodes:    []uint64{2},
					shards:   []uint32{2},
					contains: []string{"shard 2: /d has 3 MiB free"},
				},
			},
		},
		{
			name: "stalled cache drive",
			change: func(s *fixture) {
				s.node(2).Status.CacheDrives = []*kvdv1.CacheDrive{{Dir: "/a"}, {Dir: "/b", Fault: "stalled", Cause: "no answer"}}
			},
			verdict: Degraded,
			reasons: []want{
				{
					level:    Degraded,
					code:     DriveFailing,
					nodes:    []uint64{2},
					contains: []string{"/b, which is stalled (no answer)", "thaw"},
				},
			},
		},
		{
			name: "hung write drive",
			change: func(s *fixture) {
				s.node(2).Status.WriteDrives = []*kvdv1.WriteDrive{{Dir: "/a"}, {Dir: "/b", Fault: "no answer"}}
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: DriveFailing, nodes: []uint64{2}, contains: []string{"/b (no answer)", "--write-dir"}},
			},
		},
		{
			name: "pieces of an earlier cluster",
			change: func(s *fixture) {
				leftovers := []*kvdv1.WriteDrive_Leftovers{{Dir: "/a/old", Bytes: 1 << 30}}
				s.node(2).Status.WriteDrives = []*kvdv1.WriteDrive{{Dir: "/a", Leftovers: leftovers}}
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: LeftoverPieces, nodes: []uint64{2}, contains: []string{"1.0 GiB", "/a/old", "kvd recover"}},
			},
		},
		{
			name:    "follower low on disk space",
			change:  func(s *fixture) { s.lead(1, 2, 1, 2, 3); s.node(2).Status.ReadOnly = true },
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: DiskSpace, nodes: []uint64{2}, contains: []string{"leads no shards", "disk space"}},
			},
		},
	})
}

func TestCheckSettings(t *testing.T) {
	runChecks(t, []checkCase{
		{
			name: "upgrade in progress",
			change: func(s *fixture) {
				s.node(3).Status.Version, s.node(3).Status.StartedUnixMs = "1.1", now.Add(-time.Minute).UnixMilli()
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: NodesDiffer, contains: []string{"1.0 on nodes 1, 2; 1.1 on node 3", "1m0s ago"}},
			},
		},
		{
			name: "upgrade past the limit",
			change: func(s *fixture) {
				s.node(3).Status.Version = "1.1"
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NodesDiffer, contains: []string{"1h0m0s ago", "upgrade"}},
			},
		},
		{
			name: "a node has different settings",
			change: func(s *fixture) {
				for id, auth := range map[uint64]string{1: "tokens", 2: "tokens", 3: "off"} {
					s.node(id).Status.SharedSettings = map[string]string{"auth": auth, "store": "datasets"}
				}
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NodesDiffer, contains: []string{"--auth", "off on node 3; tokens on nodes 1, 2"}},
			},
		},
		{
			name:    "a node has lost a transport",
			change:  func(s *fixture) { s.node(3).Status.Transports = []string{"tcp"} },
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: TransportMissing, contains: []string{"shm on node 3", "kvctl doctor"}},
			},
		},
	})
}

func TestCheckNamespaces(t *testing.T) {
	runChecks(t, []checkCase{
		{
			name: "writes are not reaching their origins",
			change: func(s *fixture) {
				failure := func(reason kvdv1.ErrorDetail_Reason) *kvdv1.ItemError {
					return &kvdv1.ItemError{Detail: &kvdv1.ErrorDetail{Reason: reason}, Message: "the cause"}
				}
				outage := failure(kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE)
				s.node(1).Backlogs = []*kvdv1.Backlog{
					{Namespace: "busy", Changes: 1, Bytes: 1, LimitBytes: 2, AgeMs: 60_000},
					{Namespace: "hiccup", Changes: 1, LimitBytes: 2, AgeMs: 1000, Error: outage},
					{Namespace: "contested", Changes: 1, LimitBytes: 2, Error: failure(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT)},
					{Namespace: "down", Changes: 1, LimitBytes: 2, AgeMs: 60_000, Error: outage, Blocked: true},
					{Namespace: "slow", Changes: 1, Bytes: 2, LimitBytes: 2, AgeMs: 7200_000},
					{Namespace: "full", Changes: 1, Bytes: 2, LimitBytes: 2, WritersWaiting: true},
					{Namespace: "open", OpenBytes: 8, LimitBytes: 2, WritersWaiting: true},
					{Namespace: "recovered", LimitBytes: 2, Loss: failure(kvdv1.ErrorDetail_REASON_POSSIBLE_LOSS)},
				}
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: UploadConflict, contains: []string{"contested", "the cause"}},
				{level: Degraded, code: UploadBlocked, contains: []string{"down", "the cause"}},
				{level: Degraded, code: UploadOverdue, contains: []string{"slow", "2h0m0s ago"}},
				{level: Degraded, code: WritersWaiting, contains: []string{"full are waiting", "not keeping up", "--dirty-limit"}},
				{
					level:    Degraded,
					code:     WritersWaiting,
					contains: []string{"open are waiting", "abort", "set open --storage-quota"},
				},
				{level: Degraded, code: PossibleLoss, contains: []string{"the cause"}},
				{level: Info, code: WritersWaiting, contains: []string{"slow", "--dirty-limit"}},
			},
		},
		{
			name: "all copies share a host",
			change: func(s *fixture) {
				s.node(1).Backlogs = []*kvdv1.Backlog{{Namespace: "runs"}}
				s.node(1).Status.Pairs = &kvdv1.PairCounts{Total: 3, SameZone: 3, SameHost: 3}
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: Placement, contains: []string{"one host"}},
			},
		},
		{
			name: "all copies share a zone",
			change: func(s *fixture) {
				s.node(1).Backlogs = []*kvdv1.Backlog{{Namespace: "runs"}}
				s.node(1).Status.Pairs = &kvdv1.PairCounts{Total: 3, SameZone: 3}
			},
			verdict: Healthy,
		},
	})
}

func TestTooFewShards(t *testing.T) {
	s := healthyCluster()
	s.join(4)
	require.Empty(t, Check(s.ClusterReport, Limits{}).Reasons)
	s.join(5)
	r := Check(s.ClusterReport, Limits{})
	require.Equal(t, Healthy, r.Verdict)
	require.Len(t, r.Reasons, 1)
	require.Equal(t, TooFewShards, r.Reasons[0].Code)
	require.Contains(t, r.Reasons[0].Text, "--shards 20")

	s.Members = s.Members[:4] // node 5 is still joining, and may be a cache node
	for _, reason := range Check(s.ClusterReport, Limits{}).Reasons {
		require.NotEqual(t, TooFewShards, reason.Code)
	}
}

func TestLimitsAndCounts(t *testing.T) {
	s := healthyCluster()
	s.progress(1, 2).Match = 50_000 - 600
	require.Equal(t, Healthy, Check(s.ClusterReport, Limits{LagEntries: 600}).Verdict)
	require.Equal(t, Degraded, Check(s.ClusterReport, Limits{LagEntries: 599}).Verdict)
	s = healthyCluster()
	s.leading(1).Learners = []uint64{4} // the configuration is one hour old
	require.Equal(t, Healthy, Check(s.ClusterReport, Limits{MoveTime: time.Hour}).Verdict)
	require.Equal(t, Degraded, Check(s.ClusterReport, Limits{MoveTime: time.Hour - time.Millisecond}).Verdict)

	s = healthyCluster()
	s.node(1).Gossip = &kvdv1.LivenessResponse{Enabled: true}
	s.kill(3)
	r := Check(s.ClusterReport, Limits{})
	require.Equal(t, []int{3, 2, 1, 4, 3}, []int{r.Nodes, r.Reachable, r.Gossiping, r.Shards, r.Serving})
}

func TestHints(t *testing.T) {
	at := func(sec int) int64 { return start + int64(sec)*1000 }
	view := func(observer uint64, nodes ...*kvdv1.NodeLiveness) View {
		return View{observer, &kvdv1.LivenessResponse{Enabled: true, Nodes: nodes}}
	}
	alive, dead := kvdv1.LivenessState_LIVENESS_STATE_ALIVE, kvdv1.LivenessState_LIVENESS_STATE_DEAD
	hints := Hints(
		View{Observer: 9},
		view(1, &kvdv1.NodeLiveness{NodeId: 1, State: alive, LastSeenUnixMs: at(99)}, &kvdv1.NodeLiveness{
			NodeId:         2,
			State:          dead,
			SinceUnixMs:    at(20),
			LastSeenUnixMs: at(5),
		}, &kvdv1.NodeLiveness{NodeId: 4}),
		view(3, &kvdv1.NodeLiveness{NodeId: 1, State: alive, LastSeenUnixMs: at(7)}, &kvdv1.NodeLiveness{
			NodeId: 2, State: alive, LastSeenUnixMs: at(4),
		}, &kvdv1.NodeLiveness{NodeId: 3, State: alive, LastSeenUnixMs: at(9)}),
	)
	require.Equal(t, uint64(3), hints[1].Observer, "a peer's view overrides the node's own")
	require.Equal(t, "alive", hints[1].StateName())
	require.Equal(t, "dead", hints[2].StateName(), "the most recent contact takes precedence")
	require.Equal(t, time.UnixMilli(at(20)), hints[2].Since)
	require.Equal(t, uint64(3), hints[3].Observer, "the node's own view is the fallback")
	require.Equal(t, "unknown", hints[4].StateName())
	require.Len(t, hints, 4)
}

func TestFormat(t *testing.T) {
	require.Equal(t, "shard 7", FormatShards([]uint32{7}))
	require.Equal(t, "the meta group", FormatShards([]uint32{0}))
	require.Equal(t, "the meta group and shards 1-3, 5, 6", FormatShards([]uint32{6, 0, 3, 2, 1, 5}))
	require.Equal(t, "nodes 1, 3", formatNodes([]uint64{3, 1}))
	require.Equal(t, "nodes none", formatNodes(nil))
}
