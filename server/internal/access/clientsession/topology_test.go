package clientsession

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// oneMember is a member list that a test can change.
type oneMember struct {
	fakeCluster
	address string
	version uint64
}

func (m *oneMember) Members() ([]*kvdv1.Member, uint64) {
	return []*kvdv1.Member{{NodeId: 1, Address: m.address}}, m.version
}

// A client may already have the current version, so it must be sent a list that changes within it.
func TestAddressChangesWithinAVersion(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		list := &oneMember{address: "old", version: 1}
		topology := NewTopology(list, list, nil, syncutil.NewSignal())
		require.True(t, topology.Poll())
		_, _, sent, _ := topology.since(0)

		list.version = 2 // for a change that the list does not show
		require.False(t, topology.Poll())
		time.Sleep(membersInterval)
		list.address = "new"
		require.True(t, topology.Poll())

		members, _ := topology.membersSince(sent)
		require.Len(t, members, 1)
		require.Equal(t, "new", members[0].GetAddress())
	})
}
