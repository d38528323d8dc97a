package membership

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// RoleName returns a role as the flag --role spells it.
func RoleName(r kvdv1.Role) string { return strings.ToLower(strings.TrimPrefix(r.String(), "ROLE_")) }

func (m *Manager) isCache() bool { return m.cfg.Role == kvdv1.Role_ROLE_CACHE }

// connectedToServer reports whether a server of this node's cluster has a Raft stream open to this
// node.
func (m *Manager) connectedToServer() bool {
	return slices.ContainsFunc(m.Servers(), func(p Peer) bool { return m.Connected(p.NodeID) })
}

// ErrReplaced means that the servers of a cache node now form a different cluster. The cache node
// should discard its identity and join that cluster.
var ErrReplaced = errors.New("the cluster has been replaced")

// Rejoin registers a cache node again under its old ID, in case the cluster deleted its record
// while it was unreachable. Reusing the ID is safe because a cache node never votes. If an operator
// has removed the node, Rejoin stops it. If no server of its cluster responds, but --join leads to
// a server of another cluster, Rejoin stops the node with ErrReplaced.
func (r *Registrar) Rejoin(ctx context.Context) error {
	m := r.members
	names := slices.Clone(m.cfg.Join)
	for _, p := range m.Servers() {
		names = append(names, p.Address)
	}
	seeds, errs := m.resolveSeeds(ctx, names)
	req := &kvdv1.JoinRequest{
		Node:          m.record(),
		BootId:        m.cfg.BootID,
		GossipEnabled: r.gossip.enabled(),
		Previous:      m.Self(),
	}
	var successor *kvdv1.ClusterSpec
	for _, s := range seeds {
		resp, err := m.sendJoin(ctx, s, req)
		switch {
		case rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_WRONG_CLUSTER:
			m.cfg.Life.Fail(refused("%s", status.Convert(err).Message()))
			return err
		case err != nil:
			errs = appendError(errs, fmt.Errorf("%s: %s", s.address, status.Convert(err).Message()))
		case resp.GetSpec().GetClusterId() == m.ClusterID():
			m.Update(resp.GetNodesIndex(), resp.GetNodes())
			return nil
		case resp.GetSpec() != nil && m.isJoinSeed(s) && !m.Spec().Ancestry().Succeeds(resp.GetSpec().Ancestry()):
			successor = resp.GetSpec()
		}
	}
	if successor == nil {
		return errs
	}
	err := fmt.Errorf("%w: the servers in --join now form cluster %s; restarting to join it",
		ErrReplaced, successor.GetClusterId())
	m.cfg.Life.Fail(err)
	return err
}

// isJoinSeed reports whether --join names the address s. A cache node switches to another cluster
// only if it finds that cluster at such an address. The other addresses that it knows are those of
// its former servers, which may since have been reassigned to an unrelated cluster.
func (m *Manager) isJoinSeed(s seed) bool {
	return slices.ContainsFunc(m.cfg.Join, func(name string) bool {
		host, port, _ := SplitJoinAddress(name)
		return net.JoinHostPort(host, port) == s.authority
	})
}

// forget releases this node's state about the cache node r, whose record has been deleted from the
// registry. It keeps the connection to r's address if one of the remaining members now has that
// address.
func (m *Manager) forget(r *kvdv1.NodeRecord, members []*kvdv1.NodeRecord) {
	id := r.GetNodeId()
	m.gossiped.Delete(id)
	m.outbound.Delete(id)
	m.inbound.forget(id)
	m.boots.forget(id)
	if !slices.ContainsFunc(members, func(other *kvdv1.NodeRecord) bool { return other.GetAddress() == r.GetAddress() }) {
		m.transport.Forget(r.GetAddress())
	}
}
