package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// duplicatePollInterval is how often Verify checks whether another process with this node's
// identity is gone. It is short because the streams of a killed process end within milliseconds.
const duplicatePollInterval = 25 * time.Millisecond

// Verify checks a starting node's identity with the peers that respond. If another process appears
// to have the same identity, Verify waits for it to disappear, because it may be this node's
// previous process, which has just exited.
func (m *Manager) Verify(ctx context.Context) error {
	ctx, cancel := m.withStartupTimeout(ctx)
	defer cancel()
	m.logConfigChanges()
	if err := m.refreshFromSeeds(ctx); err != nil {
		return err
	}
	deadline := time.Now().Add(m.cfg.DuplicateTimeout)
	if end, ok := ctx.Deadline(); ok && end.Before(deadline) {
		deadline = end
	}
	var evidence string
	var loggedAt time.Time
	for {
		found, conclusive, err := m.checkWithPeers(ctx)
		// The variable evidence says where another process with this node's identity was last seen.
		// Clear it only after a check in which no request timed out, because the peer that did not
		// answer may still be connected to that process.
		if found != "" || (conclusive && ctx.Err() == nil) {
			evidence = found
		}
		switch remaining := time.Until(deadline); {
		case err != nil || evidence == "":
			return err
		case ctx.Err() != nil || remaining <= 0:
			return m.duplicateError(evidence)
		case time.Since(loggedAt) >= min(5*time.Second, m.cfg.DuplicateTimeout/4):
			loggedAt = time.Now()
			m.log.Warn("waiting for another process with this node's identity to exit; this directory may be a copy",
				"node", m.NodeID(), "directory", m.dir.Path(), "evidence", evidence,
				"remaining", remaining.Round(time.Millisecond))
		}
		syncutil.Sleep(ctx, duplicatePollInterval)
	}
}

// logConfigChanges logs how this node's configuration differs from its record in the node registry.
func (m *Manager) logConfigChanges() {
	if len(m.cfg.Join) == 0 && len(m.Peers()) > 0 {
		m.log.Warn("--join is not set; if this node loses its data directory, it will create a second cluster")
	}
	old, r := m.Node(m.NodeID()), m.record()
	if r.GetZone() != m.cfg.Zone || r.GetRack() != m.cfg.Rack {
		m.log.Info("keeping the registered zone and rack; pass an empty --zone or --rack to clear them",
			"zone", r.GetZone(), "rack", r.GetRack())
	}
	if old != nil && !sameFailureDomains(old, r) {
		m.log.Warn("this node's failure domains (zone, rack or host) changed; replicas may move",
			"zone", r.GetZone(), "rack", r.GetRack(), "host", r.GetHost(),
			"old_zone", old.GetZone(), "old_rack", old.GetRack(), "old_host", old.GetHost())
	}
}

// checkWithPeers queries every server once and returns an error if one rejects this node's
// identity. If another process has the same identity, the returned string says where it was seen.
// The boolean is false if a request timed out, in which case a duplicate may have been missed.
func (m *Manager) checkWithPeers(ctx context.Context) (evidence string, conclusive bool, err error) {
	evidence, conclusive = m.probeOwnAddress(ctx)
	var rollback error
	var responses []*kvdv1.HelloResponse
	for _, p := range m.Servers() {
		if p.Address == m.address {
			continue // the request would reach this node, which now has the peer's former address
		}
		resp, err := m.hello(ctx, p)
		conclusive = conclusive && !timedOut(err)
		cluster := resp.GetSelf().GetClusterId()
		switch {
		case cluster == "":
			continue // the peer is unreachable or still starting
		case cluster != m.ClusterID():
			m.log.Warn("a node of another cluster is using a peer's address",
				"peer", p.NodeID, "address", p.Address, "cluster", cluster)
			continue
		case err != nil:
			m.log.Info("a different cluster member responded at a peer's address",
				"peer", p.NodeID, "address", p.Address, "found", resp.GetSelf().GetNodeId())
			p.NodeID = resp.GetSelf().GetNodeId()
		}
		if err := m.checkRegistration(p, resp); err != nil {
			return "", false, err
		}
		if len(resp.GetOtherBoots()) > 0 {
			evidence = reportedBy(p)
		}
		rollback = cmp.Or(rollback, m.checkNotRolledBack(resp))
		responses = append(responses, resp)
	}
	m.boots.setStartupResponses(responses)
	if evidence == "" && rollback != nil {
		return "", false, rollback
	}
	return evidence, conclusive, nil
}

// checkRegistration checks this node's identity against the registry in a member's Hello response.
// It is not an error if that registry dates from before this node joined.
func (m *Manager) checkRegistration(p Peer, resp *kvdv1.HelloResponse) error {
	self := m.Self()
	if err := checkProtocol(self, resp.GetSelf()); err != nil {
		return refused("%s", status.Convert(err).Message())
	}
	m.Update(resp.GetNodesIndex(), resp.GetNodes())
	_, index := m.Nodes()
	switch r := meta.FindNode(resp.GetNodes(), self.GetNodeId()); {
	case removed(r):
		return m.CheckNotRemoved()
	// The member does not know this node. Either its registry is out of date, or this is a cache
	// node whose record was deleted, and which Registrar.Rejoin will register again.
	case r == nil && (resp.GetNodesIndex() < index || m.isCache()):
		return nil
	case r.GetIncarnation() != self.GetIncarnation():
		return refused("node %d at %s expects incarnation (data directory ID) %016x for node %d, but %s has %016x; "+
			"use the node's original data directory",
			p.NodeID, p.Address, r.GetIncarnation(), self.GetNodeId(), m.dir.Path(), self.GetIncarnation())
	}
	return nil
}

// probeOwnAddress checks whether another process with this node's identity listens at the node's
// registered address. This lets a process started on a copied data directory detect the original
// even if no peer is reachable.
func (m *Manager) probeOwnAddress(ctx context.Context) (evidence string, conclusive bool) {
	addr := m.Node(m.NodeID()).GetAddress()
	if addr == "" || addr == m.address {
		// No address is registered for this node, or the registered one is this process's own, so
		// there is no other process to look for.
		return "", true
	}
	defer m.transport.Forget(addr)
	resp, err := m.hello(ctx, Peer{m.NodeID(), addr})
	if err != nil || !m.IsMember(resp.GetSelf(), m.NodeID()) || resp.GetSelf().GetBootId() == m.cfg.BootID {
		return "", !timedOut(err)
	}
	return "listening at " + addr, true
}

// timedOut reports whether err means that the peer did not respond in time, as opposed to refusing
// the connection.
func timedOut(err error) bool {
	code := status.Code(err)
	return errors.Is(err, context.DeadlineExceeded) || code == codes.DeadlineExceeded || code == codes.Canceled
}

func reportedBy(p Peer) string { return fmt.Sprintf("reported by node %d at %s", p.NodeID, p.Address) }

func (m *Manager) duplicateError(evidence string) error {
	return refused("node %d is already running (%s): %s is a copy, or the other process must be stopped first",
		m.NodeID(), evidence, m.dir.Path())
}
