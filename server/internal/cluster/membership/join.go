package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// joinFile holds the incarnation of a joining node until its identity file has been written.
	joinFile = "joining"
	// joinTimeout bounds one Join RPC, including forwarding to the meta group's leader and that
	// leader's check that the joining node is reachable.
	joinTimeout = 7 * time.Second
)

// Join gives a node with an empty directory its identity, by joining a cluster or by taking part in
// creating one. The Peer service must already be running.
//
// If the node has quarantined damaged data, the "previous" argument describes that data. Such a
// node never creates a cluster.
func (m *Manager) Join(ctx context.Context, g *Gossip, previous *datadir.Quarantine) error {
	incarnation, err := m.joinIncarnation()
	if err != nil {
		return err
	}
	req := &kvdv1.JoinRequest{Node: m.record(), BootId: m.cfg.BootID, GossipEnabled: g.enabled()}
	req.Node.Incarnation = incarnation
	switch {
	case previous != nil:
		req.Previous = &kvdv1.Identity{
			ClusterId: previous.ClusterID, NodeId: previous.NodeID, Incarnation: previous.Incarnation,
		}
		req.Damage = shorten(previous.Reason)
		err = m.joinThrough(ctx, slices.Concat(m.cfg.Join, previous.Peers), req)
	case len(m.cfg.Join) == 0:
		err = m.createCluster(ctx, []*kvdv1.NodeRecord{req.GetNode()}, incarnation)
	default:
		if m.cfg.BootstrapExpect > 0 {
			m.nominate(req.GetNode(), 0)
		}
		err = m.joinThrough(ctx, m.cfg.Join, req)
	}
	if err != nil {
		return err
	}
	return m.dir.Remove(joinFile)
}

// shorten truncates s to the maximum length of a string in a node record.
func shorten(s string) string { return strings.ToValidUTF8(s[:min(len(s), meta.MaxNodeText)], "") }

func (m *Manager) joinThrough(ctx context.Context, names []string, req *kvdv1.JoinRequest) error {
	if len(names) == 0 {
		return refused("the damaged data in %s was quarantined and no other node is known to rebuild it from; set --join",
			m.dir.Path())
	}
	ctx, cancel := m.withStartupTimeout(ctx)
	defer cancel()
	err := retry(ctx, m.log, "waiting to join a cluster", func() error { return m.tryJoin(ctx, names, req) })
	if err == nil || errors.Is(err, ErrRefused) {
		return err
	}
	return refused("gave up joining through %s: %w", strings.Join(names, ","), err)
}

// tryJoin sends the join request to each seed node in turn, until one admits this node. It returns
// ErrRefused if retrying cannot help.
func (m *Manager) tryJoin(ctx context.Context, names []string, req *kvdv1.JoinRequest) error {
	seeds, resolveErr := m.resolveSeeds(ctx, names)
	var candidates []*kvdv1.Candidate
	errs := make([]error, len(seeds))
	for i, s := range seeds {
		switch resp, err := m.requestJoin(ctx, s, req); {
		case errors.Is(err, ErrRefused):
			return err
		case err != nil:
			errs[i] = err
		case resp.GetSpec() != nil:
			return m.completeJoin(resp, req.GetNode().GetIncarnation())
		case meta.IsCache(resp.GetCandidate().GetNode()):
			// A cache node takes no part in creating a cluster, so it is not a candidate.
		default:
			candidates = append(candidates, resp.GetCandidate())
		}
	}
	err := appendError(resolveErr, seedErrors(seeds, errs))
	switch {
	case err != nil:
		return err
	case req.GetPrevious() != nil:
		return errors.New("cannot rebuild this node: no other node has the cluster's data; see kvd recover")
	case m.isCache():
		return errors.New("the servers in --join have not created a cluster yet")
	case m.cfg.BootstrapExpect == 0:
		return errors.New("no node in --join belongs to a cluster; set --bootstrap-expect on every node to create one")
	}
	return m.bootstrap(ctx, candidates)
}

// joinIncarnation returns the incarnation to send in join requests. It survives restarts, so an
// interrupted join gets the same node ID again.
func (m *Manager) joinIncarnation() (uint64, error) {
	var incarnation uint64
	if _, err := m.dir.ReadJSON(joinFile, &incarnation); err != nil {
		m.log.Warn("failed to resume an interrupted join; starting over", "err", err)
	}
	if incarnation != 0 {
		return incarnation, nil
	}
	incarnation = RandomID()
	return incarnation, m.dir.WriteJSON(joinFile, incarnation)
}

func (m *Manager) sendJoin(ctx context.Context, s seed, req *kvdv1.JoinRequest) (resp *kvdv1.JoinResponse, err error) {
	if s.address == m.address {
		return &kvdv1.JoinResponse{Candidate: m.candidate.Load()}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	err = m.callSeed(s, func(c kvdv1.PeerClient) (err error) {
		resp, err = c.Join(ctx, req)
		return err
	})
	return resp, err
}

// requestJoin is like sendJoin, but returns ErrRefused if retrying cannot help.
func (m *Manager) requestJoin(ctx context.Context, s seed, req *kvdv1.JoinRequest) (*kvdv1.JoinResponse, error) {
	resp, err := m.sendJoin(ctx, s, req)
	if err == nil {
		return resp, nil
	}
	switch rpcerr.ReasonOf(err) {
	case kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, kvdv1.ErrorDetail_REASON_WRONG_CLUSTER,
		kvdv1.ErrorDetail_REASON_DENIED, kvdv1.ErrorDetail_REASON_PROTOCOL:
		return nil, refused("join through %s: %s", s.address, status.Convert(err).Message())
	}
	return nil, fmt.Errorf("%s: %s", s.address, status.Convert(err).Message())
}

func (m *Manager) completeJoin(resp *kvdv1.JoinResponse, incarnation uint64) error {
	id := &datadir.Identity{Spec: resp.GetSpec(), NodeID: resp.GetNodeId(), Role: m.cfg.Role}
	if founderID(id.Spec, incarnation) == 0 {
		id.Joined = incarnation
	}
	if err := id.Validate(); err != nil {
		return refused("invalid join response: %w", err)
	}
	if meta.FindNode(resp.GetNodes(), id.NodeID).GetIncarnation() != incarnation {
		return refused("invalid join response: node %d is not in the member list with incarnation (data directory ID) %016x",
			id.NodeID, incarnation)
	}
	v := &view{resp.GetNodesIndex(), resp.GetNodes()}
	if err := m.saveView(v); err != nil {
		return err
	}
	m.view.Store(v)
	// Write the identity file last, because its presence marks the join as complete.
	if err := m.saveIdentity(id); err != nil {
		return err
	}
	m.log.Info("joined cluster", "cluster", m.ClusterID(), "node", id.NodeID)
	return nil
}
