package meta

import (
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
)

func (f *fixture) applyNode(op *kvdv1.NodeOp) NodeResult {
	return f.apply(&kvdv1.Command{LeaderUnixMs: int64(f.index), Op: &kvdv1.Command_Node{Node: op}})[0].(NodeResult)
}

func joinOp(incarnation uint64, addr string) *kvdv1.NodeOp {
	return &kvdv1.NodeOp{Change: &kvdv1.NodeOp_Join{Join: &kvdv1.NodeRecord{Incarnation: incarnation, Address: addr}}}
}

// Node IDs are not reused after a removal or a restart.
func TestRegistryNeverReusesIDs(t *testing.T) {
	f := newFixture(t)
	require.Len(t, f.Registry.Nodes(), 2)
	require.Equal(t, Active, f.Registry.Find(1).GetState())

	first := f.applyNode(joinOp(100, "c:1"))
	require.Equal(t, uint64(3), first.Node.GetNodeId())
	require.Equal(t, Joining, first.Node.GetState())
	require.Equal(t, f.index, f.notified)
	require.True(t, proto.Equal(first.Node, f.applyNode(joinOp(100, "elsewhere:1")).Node), "join is idempotent")
	require.Equal(t, uint64(3), f.applyNode(joinOp(100, "c:1")).Node.GetNodeId())

	require.NotEmpty(t, f.applyNode(StateChange(3, Removed)).Rejected)
	require.NotEmpty(t, f.applyNode(StateChange(3, Draining)).Rejected)
	require.NotEmpty(t, f.applyNode(StateChange(9, Active)).Rejected)
	require.Empty(t, f.applyNode(StateChange(3, Decommissioning)).Rejected)
	require.Empty(t, f.applyNode(StateChange(3, Decommissioning)).Rejected, "a state change is idempotent")
	require.Empty(t, f.applyNode(StateChange(3, Removed)).Rejected)
	require.NotEmpty(t, f.applyNode(StateChange(3, Active)).Rejected, "removal is final")
	require.Equal(t, uint64(4), f.applyNode(joinOp(101, "c:1")).Node.GetNodeId())

	before := f.Registry.Nodes()
	f.reopen()
	require.Equal(t, f.index, f.notified)
	require.Len(t, f.Registry.Nodes(), len(before))
	for i, n := range f.Registry.Nodes() {
		require.True(t, proto.Equal(before[i], n), "%v and %v", before[i], n)
	}
	require.Equal(t, uint64(5), f.applyNode(joinOp(102, "d:1")).Node.GetNodeId())
}

func TestRegistryUpdate(t *testing.T) {
	f := newFixture(t)
	update := func(id, inc uint64, addr string) NodeResult {
		return f.applyNode(&kvdv1.NodeOp{Change: &kvdv1.NodeOp_Update{Update: &kvdv1.NodeRecord{
			NodeId:      id,
			Incarnation: inc,
			Address:     addr,
			Zone:        "z",
			State:       Removed,
		}}})
	}
	require.NotEmpty(t, update(3, 1, "x:1").Rejected)
	require.NotEmpty(t, update(2, 1, "x:1").Rejected, "wrong incarnation")
	require.EqualValues(t, 1, f.notified, "a rejected update changes nothing")
	r := update(2, 12, "x:1")
	require.Empty(t, r.Rejected)
	require.Equal(t, "x:1", f.Registry.Find(2).GetAddress())
	require.Equal(t, "z", f.Registry.Find(2).GetZone())
	require.Equal(t, Active, f.Registry.Find(2).GetState(), "an update changes no state")
	f.applyNode(StateChange(2, Decommissioning))
	f.applyNode(StateChange(2, Removed))
	require.NotEmpty(t, update(2, 12, "y:1").Rejected)
}

func TestValidateNodeRecord(t *testing.T) {
	good := &kvdv1.NodeRecord{NodeId: 3, Incarnation: 7, State: Active}
	for what, corrupt := range map[string]func(n *kvdv1.NodeRecord){
		"good":           nil,
		"wrong ID":       func(n *kvdv1.NodeRecord) { n.NodeId = 4 },
		"no incarnation": func(n *kvdv1.NodeRecord) { n.Incarnation = 0 },
		"no state":       func(n *kvdv1.NodeRecord) { n.State = 0 },
	} {
		n := proto.Clone(good).(*kvdv1.NodeRecord)
		if corrupt != nil {
			corrupt(n)
		}
		v, err := proto.Marshal(n)
		require.NoError(t, err)
		err = State{}.Validate(engine.Item{Aux: auxNode, Key: nodeKey(3), Value: v})
		if corrupt == nil {
			require.NoError(t, err)
			continue
		}
		require.ErrorIs(t, err, engine.ErrCorrupt, what)
	}
}
