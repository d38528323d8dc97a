package main

import (
	"context"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// memberRow describes a node as seen by the meta group leader.
type memberRow struct {
	Node    uint64 `json:"node"`
	Address string `json:"address"`
	Role    string `json:"role"` // server or cache
	State   string `json:"state"`
	Live    bool   `json:"live"`
	// LastSeenMs is the time since the meta group leader last received a message from the node. It
	// is nil if there has been none since the leader started.
	LastSeenMs *uint64 `json:"last_seen_ms,omitempty"`
	Voter      bool    `json:"meta_voter"`
	Replicas   uint32  `json:"replicas"`
	Leaders    uint32  `json:"leaders"`
	Bytes      uint64  `json:"bytes"`
	Zone       string  `json:"zone,omitempty"`
	Rack       string  `json:"rack,omitempty"`
	Host       string  `json:"host,omitempty"`
	Version    string  `json:"version,omitempty"`
	// Protocol is the node's peer protocol version, or nil if the node did not respond.
	Protocol *uint32 `json:"protocol,omitempty"`
	Since    string  `json:"since,omitempty"`
	// Gossip is the node's advisory liveness state, or nil if no node has gossip enabled.
	Gossip *gossipRow `json:"gossip,omitempty"`
}

// gossipRow is a node's liveness according to gossip.
type gossipRow struct {
	State    string `json:"state"` // alive, suspect, dead, left, unknown or off
	Since    string `json:"since,omitempty"`
	LastSeen string `json:"last_seen,omitempty"` // when the node last responded to Observer
	Observer uint64 `json:"observer"`            // the reporting node
}

// addGossip adds the gossip state reported by live nodes to rows. It reports whether any node has
// gossip enabled.
func addGossip(ctx context.Context, a *admin.Client, rows []memberRow) bool {
	addrs := map[uint64]string{}
	for _, r := range rows {
		if r.Live && r.Address != "" {
			addrs[r.Node] = r.Address
		}
	}
	var views []health.View
	responses := a.Liveness(ctx, addrs)
	for node, liveness := range responses {
		if liveness.GetEnabled() {
			views = append(views, health.View{Observer: node, Liveness: liveness})
		}
	}
	hints := health.Hints(views...)
	for i, r := range rows {
		if h, ok := hints[r.Node]; ok {
			rows[i].Gossip = &gossipRow{
				State:    h.StateName(),
				Since:    timeOrNone(h.Since),
				LastSeen: timeOrNone(h.LastSeen),
				Observer: h.Observer,
			}
		}
		if l := responses[r.Node]; l != nil && !l.GetEnabled() && len(views) > 0 {
			// This node has gossip disabled, so ignore the gossip state that other nodes report for
			// it.
			rows[i].Gossip = &gossipRow{State: "off", Observer: r.Node}
		}
	}
	return len(views) > 0
}

func timeOrNone(t time.Time) string {
	if t.IsZero() {
		return ""
	}
	return t.UTC().Format(time.RFC3339)
}

// String formats g as a table cell.
func (g *gossipRow) String() string {
	switch {
	case g == nil:
		return "-"
	case g.Since == "":
		return g.State
	}
	return g.State + " since " + g.Since
}

func rowOf(m *kvdv1.MemberStatus) memberRow {
	n := m.GetNode()
	r := memberRow{
		Node:       n.GetNodeId(),
		Address:    n.GetAddress(),
		Role:       strings.ToLower(strings.TrimPrefix(n.GetRole().String(), "ROLE_")),
		State:      nodeState(n),
		Live:       m.GetLive(),
		LastSeenMs: m.LastSeenAgoMs,
		Voter:      m.GetVoter(),
		Replicas:   m.GetReplicas(),
		Leaders:    m.GetLeaders(),
		Bytes:      m.GetBytes(),
		Zone:       n.GetZone(),
		Rack:       n.GetRack(),
		Host:       n.GetHost(),
		Version:    n.GetVersion(),
		Protocol:   m.Protocol,
	}
	if ms := n.GetSinceUnixMs(); ms != 0 {
		r.Since = time.UnixMilli(ms).UTC().Format(time.RFC3339)
	}
	return r
}

// formatLastSeen formats an age in milliseconds as a table cell.
func formatLastSeen(ms *uint64) string {
	if ms == nil {
		return "-"
	}
	d := time.Duration(*ms) * time.Millisecond
	if d < time.Second {
		return d.Round(100 * time.Millisecond).String()
	}
	return d.Round(time.Second).String()
}

func orDash(v *uint32) any {
	if v == nil {
		return "-"
	}
	return *v
}

// commonProtocol describes the highest protocol version that all members support.
func commonProtocol(rows []memberRow) string {
	least, unreachable := uint32(math.MaxUint32), []string{}
	for _, r := range rows {
		switch {
		case r.State == "removed":
		case r.Protocol == nil && r.Role == "cache": // it is checked when it returns
		case r.Protocol == nil:
			unreachable = append(unreachable, strconv.FormatUint(r.Node, 10))
		default:
			least = min(least, *r.Protocol)
		}
	}
	if len(unreachable) > 0 {
		return "cluster protocol version: unknown; no response from node " + strings.Join(unreachable, ", ")
	}
	return fmt.Sprintf("cluster protocol version: %d", least)
}

func nodeState(n *kvdv1.NodeRecord) string {
	s := strings.ToLower(strings.TrimPrefix(n.GetState().String(), "NODE_STATE_"))
	if n.GetLeadersOnly() {
		s += " (leaders)"
	}
	return s
}

func newMembers(s *settings) *cobra.Command {
	var all bool
	cmd := &cobra.Command{
		Use:   "members",
		Short: "List cluster members",
		Long: `List the nodes as the leader of the meta group sees them. The meta group is the
Raft group that stores the cluster's members, namespaces and tokens. Requires an
operator token.

  ROLE        server, or cache for a node that holds no replicas
  STATE       joining, active, draining, decommissioning or removed
  LIVE        whether the node is connected; a hung node stays connected for
              about 20s
  LAST SEEN   time since the node's last message, normally under a second

-o wide adds more columns, including these:

  META VOTER  whether the node votes in the meta group
  PROTOCOL    newest peer protocol version that the node supports
  GOSSIP      advisory state: alive, suspect, dead, left, unknown or off`,
		Example: `  kvctl cluster members
  kvctl cluster members --all -o json`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				list, err := a.Members(ctx)
				if err != nil {
					return err
				}
				rows := []memberRow{}
				for _, m := range list {
					if all || m.GetNode().GetState() != kvdv1.NodeState_NODE_STATE_REMOVED {
						rows = append(rows, rowOf(m))
					}
				}
				gossips := addGossip(ctx, a, rows)
				if s.output == "json" {
					return printJSON(cmd.OutOrStdout(), rows)
				}
				return printMembers(s.textOut(cmd), rows, gossips)
			})
		},
	}
	cmd.Flags().BoolVar(&all, "all", false, "include removed nodes")
	return cmd
}

func printMembers(out *terminal.Writer, rows []memberRow, gossips bool) error {
	t := out.Table(
		terminal.Number("NODE"), terminal.Text("ADDRESS"), terminal.Word("ROLE"), terminal.Word("STATE"),
		terminal.Word("LIVE"), terminal.Number("LAST SEEN"), terminal.Number("REPLICAS"),
		terminal.Number("LEADERS").Wide(), terminal.Number("BYTES").Wide(), terminal.Word("META VOTER").Wide(),
		terminal.Text("ZONE").Wide(), terminal.Text("RACK").Wide(), terminal.Text("HOST").Wide(),
		terminal.Text("VERSION").Wide(), terminal.Number("PROTOCOL").Wide(), terminal.Text("GOSSIP").Wide().If(gossips))
	for _, r := range rows {
		t.Append(r.Node, r.Address, r.Role, r.State, r.Live, formatLastSeen(r.LastSeenMs), r.Replicas,
			r.Leaders, humanize.IBytes(r.Bytes), r.Voter, r.Zone, r.Rack, r.Host, r.Version, orDash(r.Protocol), r.Gossip)
	}
	if err := t.Flush(); err != nil {
		return err
	}
	_, err := terminal.Fprintln(out, commonProtocol(rows))
	return err
}

func parseNode(s string) (uint64, error) {
	node, err := strconv.ParseUint(s, 10, 64)
	if err != nil || node == 0 {
		return 0, usagef("invalid node ID %q: expected a positive integer; see kvctl cluster members", s)
	}
	return node, nil
}

// findNode returns a node's membership record. As a side effect, the client discovers the other members,
// which it needs if its only endpoint is a node that is being removed.
func findNode(ctx context.Context, a *admin.Client, node uint64) (*kvdv1.NodeRecord, error) {
	list, err := a.Members(ctx)
	if err != nil {
		return nil, err
	}
	for _, m := range list {
		if m.GetNode().GetNodeId() == node {
			return m.GetNode(), nil
		}
	}
	return nil, fmt.Errorf("%w: node %d does not exist; see kvctl cluster members", kvd.ErrNotFound, node)
}

func nodeOrNone(id uint64) string {
	if id == 0 {
		return "-"
	}
	return strconv.FormatUint(id, 10)
}
