package membership

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

// RoleName returns a role as the flag --role spells it.
func RoleName(r kvdv1.Role) string { return strings.ToLower(strings.TrimPrefix(r.String(), "ROLE_")) }

func (m *Manager) isCache() bool { return m.cfg.Role == kvdv1.Role_ROLE_CACHE }

// hearsServer reports whether a server of this node's cluster is connected to it.
func (m *Manager) hearsServer() bool {
	return slices.ContainsFunc(m.Servers(), func(p Peer) bool { return m.Connected(p.NodeID) })
}

// Rejoin registers a cache node again under its ID, in case the cluster has forgotten it. That is safe
// because the node has never voted. If an operator has removed it, the node fails.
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
	for _, s := range seeds {
		resp, err := m.sendJoin(ctx, s, req)
		switch {
		case rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_WRONG_CLUSTER:
			m.cfg.Life.Fail(refused("%s", status.Convert(err).Message()))
			return err
		case err != nil:
			errs = appendError(errs, fmt.Errorf("%s: %s", s.address, status.Convert(err).Message()))
		case resp.GetSpec() != nil:
			m.Update(resp.GetNodesIndex(), resp.GetNodes())
			return nil
		}
	}
	return errs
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
