package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/datadir"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

const (
	defaultPort = "7400"
	// joinFile holds the incarnation of a joining node until its identity is durable.
	joinFile = "joining"
	// joinTimeout bounds one Join RPC, including forwarding to the leader and the leader's probe.
	joinTimeout = 7 * time.Second
)

// SplitJoinAddress parses HOST[:PORT]. The port defaults to 7400.
func SplitJoinAddress(s string) (host, port string, err error) {
	valid := true
	if host, port, err = net.SplitHostPort(s); err != nil {
		host, port = strings.TrimSuffix(strings.TrimPrefix(s, "["), "]"), defaultPort
		valid = !strings.Contains(host, ":") || net.ParseIP(host) != nil
	}
	if n, err := strconv.ParseUint(port, 10, 16); !valid || host == "" || err != nil || n == 0 {
		return "", "", fmt.Errorf("--join address %q must be HOST or HOST:PORT, such as kvd-0.kvd:7400", s)
	}
	return host, port, nil
}

// seed is a resolved entry of Config.Join.
type seed struct {
	address   string
	authority string // the configured name, which the node's certificate must match
}

// resolveSeeds resolves Config.Join. It may return both seeds and an error for the other names.
func (m *Manager) resolveSeeds(ctx context.Context) (seeds []seed, errs error) {
	for _, name := range m.cfg.Join {
		host, port, err := SplitJoinAddress(name)
		if err != nil {
			return nil, err
		}
		ips, err := m.lookup(ctx, host)
		errs = errors.Join(errs, err)
		for _, ip := range ips {
			if s := (seed{net.JoinHostPort(ip, port), net.JoinHostPort(host, port)}); !slices.Contains(seeds, s) {
				seeds = append(seeds, s)
			}
		}
	}
	return seeds, errs
}

// lookup returns at least one IP address for host, or an error.
func (m *Manager) lookup(ctx context.Context, host string) ([]string, error) {
	if _, err := netip.ParseAddr(host); err == nil {
		return []string{host}, nil
	}
	ips, err := m.cfg.Lookup(ctx, host)
	if err != nil || len(ips) == 0 {
		return nil, fmt.Errorf("cannot resolve %s: %w", host, cmp.Or(err, errors.New("no addresses found")))
	}
	return ips, nil
}

// callSeed runs f over a temporary connection to s.
func (m *Manager) callSeed(s seed, f func(kvdv1.PeerClient) error) error {
	conn, err := m.transport.NewConn(s.address, grpc.WithAuthority(s.authority))
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	return f(kvdv1.NewPeerClient(conn))
}

// Join obtains a node ID from the cluster at Config.Join and stores the new identity. The Peer
// service must already be running, because the leader probes this node's address.
func (m *Manager) Join(ctx context.Context, g *Gossip) error {
	ctx, cancel := context.WithTimeout(ctx, m.cfg.BootstrapTimeout)
	defer cancel()
	incarnation, err := m.joinIncarnation()
	if err != nil {
		return err
	}
	req := &kvdv1.JoinRequest{
		Node: m.record(), BootId: m.cfg.BootID, GossipEnabled: g.enabled(), GossipProof: g.proof(incarnation),
	}
	req.Node.Incarnation = incarnation
	var resp *kvdv1.JoinResponse
	err = retry(ctx, m.log.With("join", m.cfg.Join), "waiting to join a cluster", func() (err error) {
		resp, err = m.requestJoin(ctx, req)
		return err
	})
	if errors.Is(err, ErrRefused) {
		return err
	}
	if err != nil {
		return refused("failed to join through %s within %v: %w",
			strings.Join(m.cfg.Join, ","), m.cfg.BootstrapTimeout, err)
	}
	return m.completeJoin(resp, incarnation)
}

// joinIncarnation returns the incarnation to join with. It survives restarts, so an interrupted
// join gets the same node ID again.
func (m *Manager) joinIncarnation() (uint64, error) {
	var incarnation uint64
	if _, err := m.dir.ReadJSON(joinFile, &incarnation); err != nil {
		return 0, fmt.Errorf("%w; empty the directory and join again", err)
	}
	if incarnation != 0 {
		return incarnation, nil
	}
	incarnation = RandomID()
	return incarnation, m.dir.WriteJSON(joinFile, incarnation)
}

// requestJoin tries each seed once. It returns ErrRefused if retrying cannot help.
func (m *Manager) requestJoin(ctx context.Context, req *kvdv1.JoinRequest) (resp *kvdv1.JoinResponse, errs error) {
	seeds, errs := m.resolveSeeds(ctx)
	for _, s := range seeds {
		err := m.callSeed(s, func(c kvdv1.PeerClient) (err error) {
			ctx, cancel := context.WithTimeout(ctx, joinTimeout)
			defer cancel()
			resp, err = c.Join(ctx, req)
			return err
		})
		if err == nil {
			return resp, nil
		}
		switch rpcerr.ReasonOf(err) {
		case kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, kvdv1.ErrorDetail_REASON_WRONG_CLUSTER,
			kvdv1.ErrorDetail_REASON_DENIED, kvdv1.ErrorDetail_REASON_PROTOCOL:
			return nil, refused("join through %s: %s", s.address, status.Convert(err).Message())
		}
		errs = errors.Join(errs, fmt.Errorf("%s: %s", s.address, status.Convert(err).Message()))
	}
	return nil, errs
}

func (m *Manager) completeJoin(resp *kvdv1.JoinResponse, incarnation uint64) error {
	id := &datadir.Identity{Manifest: resp.GetManifest(), NodeID: resp.GetNodeId(), Joined: incarnation, Active: true}
	if err := id.Validate(); err != nil {
		return refused("invalid join response: %w", err)
	}
	if meta.FindNode(resp.GetNodes(), id.NodeID).GetIncarnation() != incarnation {
		return refused("invalid join response: node %d is not listed with incarnation %016x", id.NodeID, incarnation)
	}
	v := &view{resp.GetNodesIndex(), resp.GetNodes()}
	if err := m.saveView(v); err != nil {
		return err
	}
	m.view.Store(v)
	// The identity is written last, because it commits the join.
	if err := m.saveIdentity(id); err != nil {
		return err
	}
	_ = m.dir.Remove(joinFile) // a leftover file is ignored
	m.log.Info("joined cluster", "cluster", m.ClusterID(), "node", id.NodeID)
	return nil
}

// refreshFromSeeds exchanges addresses with the seeds at a restart, in case every known member has
// moved or left. It fails only if all seeds belong to other clusters.
func (m *Manager) refreshFromSeeds(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	seeds, resolveErr := m.resolveSeeds(ctx)
	if resolveErr != nil {
		m.log.Warn("ignoring an unresolvable --join address", "err", resolveErr)
	}
	var foreign []error
	for _, s := range seeds {
		var resp *kvdv1.HelloResponse
		err := m.callSeed(s, func(c kvdv1.PeerClient) (err error) {
			resp, err = c.Hello(ctx, &kvdv1.HelloRequest{From: m.Self(), Record: m.record()})
			return err
		})
		switch cluster := resp.GetSelf().GetClusterId(); {
		case err != nil || cluster == "":
		case cluster != m.ClusterID():
			foreign = append(foreign, m.foreignClusterError(s.address, cluster, "--join"))
		default:
			m.Update(resp.GetNodesIndex(), resp.GetNodes())
			m.noteAddress(resp.GetSelf(), resp.GetRecord())
		}
	}
	if len(foreign) == 0 {
		return nil
	}
	if resolveErr == nil && len(foreign) == len(seeds) {
		return foreign[0]
	}
	m.log.Warn("ignoring a --join address of another cluster", "err", foreign[0])
	return nil
}
