package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/schollz/progressbar/v3"
	"github.com/spf13/cobra"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/health"
)

// memberRow describes a node as seen by the meta group leader.
type memberRow struct {
	Node    uint64 `json:"node"`
	Address string `json:"address"`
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
	LastSeen string `json:"last_seen,omitempty"` // time of the last response to the observer
	Observer uint64 `json:"observer"`            // the reporting node
}

// addGossip adds the gossip state reported by live nodes to rows. It reports whether any node has
// gossip enabled.
func addGossip(ctx context.Context, a *client.Admin, rows []memberRow) bool {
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
			rows[i].Gossip = &gossipRow{State: h.StateName(), Since: timeOrNone(h.Since), LastSeen: timeOrNone(h.LastSeen), Observer: h.Observer}
		}
		if l := responses[r.Node]; l != nil && !l.GetEnabled() && len(views) > 0 {
			// Other nodes' views are meaningless for a node that has gossip disabled.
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
		Node: n.GetNodeId(), Address: n.GetAddress(), State: nodeState(n), Live: m.GetLive(), LastSeenMs: m.LastSeenAgoMs, Voter: m.GetVoter(),
		Replicas: m.GetReplicas(), Leaders: m.GetLeaders(), Bytes: m.GetBytes(),
		Zone: n.GetZone(), Rack: n.GetRack(), Host: n.GetHost(), Version: n.GetVersion(), Protocol: m.Protocol,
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
		Long: `List the nodes as seen by the meta group leader. Requires an operator token.

  STATE      joining, active, draining, decommissioning or removed
  LIVE       whether the node is connected; a hung node stays connected for about 20s
  LAST SEEN  time since the node's last message, normally under a second
  META ROLE  voter or learner in the meta group
  PROTOCOL   peer protocol version; features are enabled once all nodes support them
  GOSSIP     advisory state: alive, suspect, dead, left, unknown or off`,
		Example: `  kvctl members
  kvctl members --all -o json`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *client.Admin) error {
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
				header := []any{"node", "address", "state", "live", "last seen", "meta role", "replicas", "leaders", "bytes", "zone", "rack", "host", "version", "protocol"}
				if gossips {
					header = append(header, "gossip")
				}
				t := newTable(cmd.OutOrStdout(), header...)
				for _, r := range rows {
					role := "learner"
					if r.Voter {
						role = "voter"
					}
					row := []any{r.Node, r.Address, r.State, r.Live, formatLastSeen(r.LastSeenMs), role, r.Replicas, r.Leaders, humanize.IBytes(r.Bytes), r.Zone, r.Rack, r.Host, r.Version, orDash(r.Protocol)}
					if gossips {
						row = append(row, r.Gossip)
					}
					t.AppendRow(row)
				}
				t.Render()
				fmt.Fprintln(cmd.OutOrStdout(), commonProtocol(rows))
				return nil
			})
		},
	}
	cmd.Flags().BoolVar(&all, "all", false, "include removed nodes")
	return cmd
}

func parseNode(s string) (uint64, error) {
	node, err := strconv.ParseUint(s, 10, 64)
	if err != nil || node == 0 {
		return 0, usagef("invalid node ID %q: expected a positive integer; see kvctl members", s)
	}
	return node, nil
}

// confirm prompts for confirmation unless yes is set. It fails if standard input is not a terminal.
func confirm(cmd *cobra.Command, yes bool, question string) error {
	if yes {
		return nil
	}
	in := cmd.InOrStdin()
	if !isTerminal(in) {
		return usagef("cannot prompt without a terminal; pass --yes to %s", question)
	}
	fmt.Fprintf(cmd.ErrOrStderr(), "%s? [y/N] ", question)
	line, err := bufio.NewReader(&contextReader{ctx: cmd.Context(), r: in}).ReadString('\n')
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if a := strings.ToLower(strings.TrimSpace(line)); a != "y" && a != "yes" {
		return errors.New("aborted")
	}
	return nil
}

// errNotSafe indicates that a drain has finished but stopping the node would lose a quorum.
var errNotSafe = errors.New("it is not safe")

// drainRun holds the options of a drain or decommission command.
type drainRun struct {
	s           *settings
	node        uint64
	noWait      bool
	wait        time.Duration
	yes         bool
	leadersOnly bool // leave replicas in place
	finalState  kvdv1.NodeState
}

func (l *drainRun) define(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&l.noWait, "no-wait", false, "return as soon as the request is accepted")
	cmd.Flags().DurationVar(&l.wait, "wait", time.Hour, "how long to wait for completion; 0 is the same as --no-wait")
	cmd.Flags().BoolVarP(&l.yes, "yes", "y", false, "skip the confirmation prompt")
}

// check validates --wait and treats 0 as --no-wait.
func (l *drainRun) check() error {
	if l.wait < 0 {
		return usagef("--wait %v: must not be negative", l.wait)
	}
	l.noWait = l.noWait || l.wait == 0
	return nil
}

// waitHelp is the help text shared by drain and decommission.
const waitHelp = `

The exit code is 4 if too few nodes would remain for the replicas, and 5 if --wait expires. After
a timeout the operation continues; follow it with kvctl members. Requires an operator token.`

// find returns the node's record. As a side effect, the client discovers the other members, which
// it needs if its only endpoint is the node being removed.
func (l *drainRun) find(ctx context.Context, a *client.Admin) (*kvdv1.NodeRecord, error) {
	return findNode(ctx, a, l.node)
}

func findNode(ctx context.Context, a *client.Admin, node uint64) (*kvdv1.NodeRecord, error) {
	list, err := a.Members(ctx)
	if err != nil {
		return nil, err
	}
	for _, m := range list {
		if m.GetNode().GetNodeId() == node {
			return m.GetNode(), nil
		}
	}
	return nil, fmt.Errorf("%w: node %d does not exist; see kvctl members", client.ErrNotFound, node)
}

// awaitEmpty reports progress until the node is drained or the wait expires.
func (l *drainRun) awaitEmpty(parent context.Context, cmd *cobra.Command, a *client.Admin) error {
	ctx, cancel := context.WithTimeout(parent, l.wait)
	defer cancel()
	out := cmd.ErrOrStderr()
	var bar *progressbar.ProgressBar
	total, lastPrint, lastFailure := 0, time.Time{}, time.Time{}
	left, problem, known := remaining{}, "", false
	for {
		now, why, err := l.poll(ctx, a)
		switch {
		case err == nil:
			left, problem, known = now, why, true
		case known && ctx.Err() != nil && !errors.Is(err, errNotSafe):
			err = nil // the wait expired during the poll; report the previous result
		default:
			known = false
		}
		if errors.Is(err, errNotSafe) {
			return err
		}
		if err == nil && left.count() == 0 {
			if bar != nil {
				_ = bar.Finish()
			}
			return nil
		}
		if err == nil {
			goal, noun := left.goal(l.leadersOnly)
			total = max(total, goal)
			if isTerminal(out) {
				if bar == nil {
					bar = progressbar.NewOptions(total+1, progressbar.OptionSetWriter(out), progressbar.OptionClearOnFinish())
				}
				// The bar has one extra step because it disappears when full, and the node may
				// still have a role in the meta group.
				bar.Describe(fmt.Sprintf("node %d still has %s%s", l.node, left, problem))
				_ = bar.Set(total - goal) // rendering errors are not fatal
			} else if time.Since(lastPrint) >= progressInterval {
				lastPrint = time.Now()
				share := ""
				if total > 0 {
					share = fmt.Sprintf(" (%d of %s left)", goal, plural(total, noun))
				}
				fmt.Fprintf(out, "node %d still has %s%s%s\n", l.node, left, share, problem)
			}
		} else if ctx.Err() == nil && time.Since(lastFailure) >= progressInterval {
			lastFailure = time.Now()
			if bar != nil {
				_ = bar.Clear()
			}
			fmt.Fprintf(out, "node %d: failed to check progress: %v\n", l.node, err)
		}
		select {
		case <-time.After(300 * time.Millisecond):
		case <-ctx.Done():
			if parent.Err() != nil {
				return fmt.Errorf("%w: node %d continues to drain; see kvctl members for progress", errInterrupted, l.node)
			}
			if err != nil {
				return fmt.Errorf("failed to check whether node %d is drained: %w", l.node, err)
			}
			return fmt.Errorf("%w: node %d still has %s%s; the drain continues; see kvctl members for progress and kvctl cluster health for problems", client.ErrUnavailable, l.node, left, problem)
		}
	}
}

func (l *drainRun) notSafe(why string) error {
	return fmt.Errorf("%w: node %d leads no shards, but %w to stop: %s", client.ErrUnavailable, l.node, errNotSafe, why)
}

// poll returns what the node still holds and any known reason for the delay.
func (l *drainRun) poll(ctx context.Context, a *client.Admin) (left remaining, problem string, err error) {
	call, cancel := context.WithTimeout(ctx, l.s.timeout)
	defer cancel()
	list, err := a.Members(call)
	if err != nil {
		return remaining{}, "", err
	}
	for _, m := range list {
		if m.GetNode().GetNodeId() == l.node {
			left = remainingOf(m, l.leadersOnly)
			left.member = l.finalState != 0 && m.GetNode().GetState() != l.finalState
		}
	}
	if quorumRisk := quorumWithout(list, l.node); quorumRisk != "" && l.finalState == 0 {
		if l.leadersOnly && left.count() == 0 {
			// A leaders-only drain keeps the node's vote, so waiting would not help.
			return remaining{}, "", l.notSafe(quorumRisk)
		}
		if !l.leadersOnly {
			left.metaVote = true
			problem = ": " + quorumRisk
		}
	}
	// Stopping the meta group leader would block metadata changes until the next election. A
	// decommission skips this check because it waits for the node's removal.
	if left.count() == 0 && l.finalState == 0 {
		if left.metaLeader, err = l.leadsMeta(call, a); err != nil {
			return remaining{}, "", err
		}
		if left.metaLeader {
			problem = ": waiting for a leadership transfer; if this persists, run kvctl transfer 0 NODE"
		}
	}
	if left.count() == 0 && l.leadersOnly {
		survey, err := a.Survey(call)
		if err != nil {
			return remaining{}, "", err
		}
		lost, catchingUp := health.QuorumWithout(survey, l.node)
		if len(lost) > 0 {
			return remaining{}, "", l.notSafe(fmt.Sprintf("%s would lose quorum; check the other nodes with kvctl cluster health and undo the drain of any that have restarted", health.FormatShards(lost)))
		}
		if left.needed = len(catchingUp); left.needed > 0 {
			problem = ": other voters of " + health.FormatShards(catchingUp) + " are still receiving a snapshot"
		}
	}
	if left.count() == 0 {
		return remaining{}, "", nil
	}
	if r, err := a.Rebalance(call, true); err == nil && len(r.GetProblems()) > 0 {
		problem += ": " + strings.Join(r.GetProblems(), "; ")
	}
	return left, problem, nil
}

func newDrain(s *settings) *cobra.Command {
	l := &drainRun{s: s}
	var undo bool
	cmd := &cobra.Command{
		Use:   "drain NODE",
		Short: "Move leaders and replicas off a node",
		Long: `Move all leaders and replicas off NODE and wait until it is safe to stop. The node remains a
member but is assigned nothing until --undo. Use --leaders-only before a restart.` + waitHelp,
		Example: `  kvctl drain 3
  kvctl drain 3 --leaders-only --yes && ssh node3 systemctl restart kvd && kvctl drain 3 --undo`,
		Args: exactArgs("NODE"),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if l.node, err = parseNode(args[0]); err != nil {
				return err
			}
			if err := l.check(); err != nil {
				return err
			}
			question := fmt.Sprintf("move all leaders and replicas off node %d", l.node)
			if l.leadersOnly {
				question = fmt.Sprintf("move all leaders off node %d", l.node)
			}
			if undo && l.leadersOnly {
				return usagef("--undo and --leaders-only are mutually exclusive")
			}
			if !undo {
				if err := confirm(cmd, l.yes, question); err != nil {
					return err
				}
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *client.Admin) error {
				n, err := l.find(ctx, a)
				if err != nil {
					return err
				}
				if n.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
					return fmt.Errorf("%w: node %d has been removed; to rejoin under a new ID, start it with --join and an empty data directory", client.ErrConflict, l.node)
				}
				if err := a.Drain(ctx, l.node, client.DrainOptions{LeadersOnly: l.leadersOnly, Undo: undo}); err != nil {
					return err
				}
				if undo || l.noWait {
					return s.printNodeState(cmd, l.node, map[bool]string{true: "active", false: "draining"}[undo])
				}
				if err := l.awaitEmpty(cmd.Context(), cmd, a); err != nil {
					return err
				}
				return s.printNodeState(cmd, l.node, "drained")
			})
		},
	}
	l.define(cmd)
	cmd.Flags().BoolVar(&l.leadersOnly, "leaders-only", false, "move leaders but keep replicas")
	cmd.Flags().BoolVar(&undo, "undo", false, "return the node to service")
	return cmd
}

func newDecommission(s *settings) *cobra.Command {
	l := &drainRun{s: s, finalState: kvdv1.NodeState_NODE_STATE_REMOVED}
	cmd := &cobra.Command{
		Use:   "decommission NODE",
		Short: "Permanently remove a node",
		Long: `Move all replicas off NODE and remove it from the cluster. If the node is lost, its replicas are
rebuilt from other copies. The command is idempotent and cannot be undone. The node can rejoin
under a new ID with an empty data directory.` + waitHelp,
		Example: `  kvctl decommission 3 --yes`,
		Args:    exactArgs("NODE"),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if l.node, err = parseNode(args[0]); err != nil {
				return err
			}
			if err := l.check(); err != nil {
				return err
			}
			if err := confirm(cmd, l.yes, fmt.Sprintf("permanently remove node %d from the cluster", l.node)); err != nil {
				return err
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *client.Admin) error {
				n, err := l.find(ctx, a)
				if err != nil {
					return err
				}
				if n.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
					return s.printNodeState(cmd, l.node, "removed already")
				}
				if err := a.Decommission(ctx, l.node); err != nil {
					return err
				}
				if l.noWait {
					return s.printNodeState(cmd, l.node, "decommissioning")
				}
				if err := l.awaitEmpty(cmd.Context(), cmd, a); err != nil {
					return err
				}
				return s.printNodeState(cmd, l.node, "removed")
			})
		},
	}
	l.define(cmd)
	return cmd
}

func (s *settings) printNodeState(cmd *cobra.Command, node uint64, state string) error {
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), map[string]any{"node": node, "state": strings.TrimSuffix(state, " already")})
	}
	messages := map[string]string{
		"drained": "is drained and safe to stop", "removed": "has been removed", "removed already": "has already been removed",
		"draining": "is draining", "decommissioning": "is decommissioning", "active": "is active again",
	}
	_, err := fmt.Fprintf(cmd.OutOrStdout(), "node %d %s\n", node, messages[state])
	return err
}

func nodeOrNone(id uint64) string {
	if id == 0 {
		return "-"
	}
	return strconv.FormatUint(id, 10)
}
