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
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
)

// RoleName returns a role as the flag --role spells it.
func RoleName(r kvdv1.Role) string { return strings.ToLower(strings.TrimPrefix(r.String(), "ROLE_")) }

func (m *Manager) isCache() bool { return m.cfg.Role == kvdv1.Role_ROLE_CACHE }

// hearsServer reports whether a server of this node's cluster is connected to it.
func (m *Manager) connectedToServer() bool {
	return slices.ContainsFunc(m.Servers(), func(p Peer) bool { return m.Connected(p.NodeID) })
}

// ErrReplaced means that a cache node should give up its identity and join again.
var ErrReplaced = errors.New("the cluster has been replaced")

// Rejoin registers a cache node again under its ID, in case the cluster has forgotten it. That is safe
// because the node has never voted. If an operator has removed it, the node fails. If no server of its
// cluster answers, but --join leads to a server of another, the node fails with ErrReplaced.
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

// isJoinSeed reports whether --join names s. The address of a former server may be anybody's by now.
func (m *Manager) isJoinSeed(s seed) bool {
	return slices.ContainsFunc(m.cfg.Join, func(name string) bool {
		host, port, _ := SplitJoinAddress(name)
		return net.JoinHostPort(host, port) == s.authority
	})
}

// forget releases what this node keeps about a cache node that is not among the given members anymore.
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
