package server

import (
	"context"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/datadir"
	"github.com/kvd-io/kvd/server/internal/membership"
)

// Temporary forwarders to package membership.

type identityShim struct{ m *membership.Manager }

func (s identityShim) Load() *datadir.Identity                { return s.m.Identity() }
func (s identityShim) hears(id uint64) bool                   { return s.m.Connected(id) }
func (s identityShim) silent(id uint64) (time.Duration, bool) { return s.m.SinceLastSeen(id) }

func (n *Node) id() uint64                                      { return n.members.NodeID() }
func (n *Node) self() *kvdv1.Identity                           { return n.members.Self() }
func (n *Node) recorded(id uint64) uint64                       { return n.members.Node(id).GetIncarnation() }
func (n *Node) others() []PeerConfig                            { return n.members.Peers() }
func (n *Node) addressOf(id raft.NodeID) (string, bool)         { return n.members.AddressOf(uint64(id)) }
func (n *Node) isMember(s *kvdv1.Identity, id uint64) bool      { return n.members.IsMember(s, id) }
func (n *Node) checkPeer(from *kvdv1.Identity, to uint64) error { return n.members.CheckPeer(from, to) }
func (n *Node) askHello(ctx context.Context) map[uint64]*kvdv1.HelloResponse {
	return n.members.HelloAll(ctx)
}

type directory struct {
	nodes []*kvdv1.NodeRecord
	index uint64
}

func (n *Node) directory() (d directory) {
	d.nodes, d.index = n.members.Nodes()
	return d
}

func pause(ctx context.Context, d time.Duration) {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-ctx.Done():
	}
}

func (n *Node) ownWords(map[uint64]*kvdv1.HelloResponse) map[uint64]*kvdv1.NodeRecord { return nil }
