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
	SilentMs *uint64 `json:"last_seen_ms,omitempty"`
	Voter    bool    `json:"meta_voter"`
	Replicas uint32  `json:"replicas"`
	Leads    uint32  `json:"leaders"`
	Bytes    uint64  `json:"bytes"`
	Zone     string  `json:"zone,omitempty"`
	Rack     string  `json:"rack,omitempty"`
	Host     string  `json:"host,omitempty"`
	Version  string  `json:"version,omitempty"`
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
	Heard    string `json:"last_seen,omitempty"` // time of the last response to the observer
	Observer uint64 `json:"observer"`            // the reporting node
}

// addGossip adds the gossip state reported by live nodes to rows. It reports whether any node has
// gossip enabled.
func addGossip(ctx context.Context, a *client.Admin, rows []memberRow) bool {
	ask := map[uint64]string{}
	for _, r := range rows {
		if r.Live && r.Address != "" {
			ask[r.Node] = r.Address
		}
	}
	var views []health.View
	said := a.Liveness(ctx, ask)
	for node, heard := range said {
		if heard.GetEnabled() {
			views = append(views, health.View{Observer: node, Heard: heard})
		}
	}
	hints := health.Hints(views...)
	for i, r := range rows {
		if h, ok := hints[r.Node]; ok {
			rows[i].Gossip = &gossipRow{State: h.Word(), Since: timeOrNone(h.Since), Heard: timeOrNone(h.Heard), Observer: h.Observer}
		}
		if l := said[r.Node]; l != nil && !l.GetEnabled() && len(views) > 0 {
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
		Node: n.GetNodeId(), Address: n.GetAddress(), State: nodeState(n), Live: m.GetLive(), SilentMs: m.LastSeenAgoMs, Voter: m.GetVoter(),
		Replicas: m.GetReplicas(), Leads: m.GetLeaders(), Bytes: m.GetBytes(),
		Zone: n.GetZone(), Rack: n.GetRack(), Host: n.GetHost(), Version: n.GetVersion(), Protocol: m.Protocol,
	}
	if ms := n.GetSinceUnixMs(); ms != 0 {
		r.Since = time.UnixMilli(ms).UTC().Format(time.RFC3339)
	}
	return r
}

// formatLastSeen formats an age in milliseconds as a table cell.
func silence(ms *uint64) string {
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
	least, silent := uint32(math.MaxUint32), []string{}
	for _, r := range rows {
		switch {
		case r.State == "removed":
		case r.Protocol == nil:
			silent = append(silent, strconv.FormatUint(r.Node, 10))
		default:
			least = min(least, *r.Protocol)
		}
	}
	if len(silent) > 0 {
		return "cluster protocol version: unknown; no response from node " + strings.Join(silent, ", ")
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
					part := "learner"
					if r.Voter {
						part = "voter"
					}
					row := []any{r.Node, r.Address, r.State, r.Live, silence(r.SilentMs), part, r.Replicas, r.Leads, humanize.IBytes(r.Bytes), r.Zone, r.Rack, r.Host, r.Version, orDash(r.Protocol)}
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
func agree(cmd *cobra.Command, yes bool, question string) error {
	if yes {
		return nil
	}
	in := cmd.InOrStdin()
	if !isTerminal(in) {
		return usagef("cannot prompt without a terminal; pass --yes to %s", question)
	}
	fmt.Fprintf(cmd.ErrOrStderr(), "%s? [y/N] ", question)
	line, err := bufio.NewReader(&endingReader{ctx: cmd.Context(), r: in}).ReadString('\n')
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
type leaving struct {
	s       *settings
	node    uint64
	noWait  bool
	wait    time.Duration
	yes     bool
	leaders bool // leave replicas in place
	end     kvdv1.NodeState
}

func (l *leaving) define(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&l.noWait, "no-wait", false, "return as soon as the request is accepted")
	cmd.Flags().DurationVar(&l.wait, "wait", time.Hour, "how long to wait for completion; 0 is the same as --no-wait")
	cmd.Flags().BoolVarP(&l.yes, "yes", "y", false, "skip the confirmation prompt")
}

// check validates --wait and treats 0 as --no-wait.
func (l *leaving) check() error {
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
func (l *leaving) find(ctx context.Context, a *client.Admin) (*kvdv1.NodeRecord, error) {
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
func (l *leaving) awaitEmpty(parent context.Context, cmd *cobra.Command, a *client.Admin) error {
	ctx, cancel := context.WithTimeout(parent, l.wait)
	defer cancel()
	out := cmd.ErrOrStderr()
	var bar *progressbar.ProgressBar
	most, said, failed := 0, time.Time{}, time.Time{}
	left, problem, known := rest{}, "", false
	for {
		now, why, err := l.look(ctx, a)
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
			goal, thing := left.goal(l.leaders)
			most = max(most, goal)
			if isTerminal(out) {
				if bar == nil {
					bar = progressbar.NewOptions(most+1, progressbar.OptionSetWriter(out), progressbar.OptionClearOnFinish())
				}
				// The bar has one extra step because it disappears when full, and the node may
				// still have a role in the meta group.
				bar.Describe(fmt.Sprintf("node %d still has %s%s", l.node, left, problem))
				_ = bar.Set(most - goal) // rendering errors are not fatal
			} else if time.Since(said) >= sayEvery {
				said = time.Now()
				share := ""
				if most > 0 {
					share = fmt.Sprintf(" (%d of %s left)", goal, counted(most, thing))
				}
				fmt.Fprintf(out, "node %d still has %s%s%s\n", l.node, left, share, problem)
			}
		} else if ctx.Err() == nil && time.Since(failed) >= sayEvery {
			failed = time.Now()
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

func (l *leaving) notSafe(why string) error {
	return fmt.Errorf("%w: node %d leads no shards, but %w to stop: %s", client.ErrUnavailable, l.node, errNotSafe, why)
}

// poll returns what the node still holds and any known reason for the delay.
func (l *leaving) look(ctx context.Context, a *client.Admin) (left rest, problem string, err error) {
	call, cancel := context.WithTimeout(ctx, l.s.timeout)
	defer cancel()
	list, err := a.Members(call)
	if err != nil {
		return rest{}, "", err
	}
	for _, m := range list {
		if m.GetNode().GetNodeId() == l.node {
			left = restOf(m, l.leaders)
			left.place = l.end != 0 && m.GetNode().GetState() != l.end
		}
	}
	if lacks := quorumWithout(list, l.node); lacks != "" && l.end == 0 {
		if l.leaders && left.count() == 0 {
			// A leaders-only drain keeps the node's vote, so waiting would not help.
			return rest{}, "", l.notSafe(lacks)
		}
		if !l.leaders {
			left.vote = true
			problem = ": " + lacks
		}
	}
	// Stopping the meta group leader would block metadata changes until the next election. A
	// decommission skips this check because it waits for the node's removal.
	if left.count() == 0 && l.end == 0 {
		if left.group0, err = l.leadsGroup0(call, a); err != nil {
			return rest{}, "", err
		}
		if left.group0 {
			problem = ": waiting for a leadership transfer; if this persists, run kvctl transfer 0 NODE"
		}
	}
	if left.count() == 0 && l.leaders {
		survey, err := a.Survey(call)
		if err != nil {
			return rest{}, "", err
		}
		lost, soon := health.LostWithout(survey, l.node)
		if len(lost) > 0 {
			return rest{}, "", l.notSafe(fmt.Sprintf("%s would lose quorum; check the other nodes with kvctl cluster health and undo the drain of any that have restarted", health.NameShards(lost)))
		}
		if left.needed = len(soon); left.needed > 0 {
			problem = ": other voters of " + health.NameShards(soon) + " are still receiving a snapshot"
		}
	}
	if left.count() == 0 {
		return rest{}, "", nil
	}
	if r, err := a.Rebalance(call, true); err == nil && len(r.GetProblems()) > 0 {
		problem += ": " + strings.Join(r.GetProblems(), "; ")
	}
	return left, problem, nil
}

func newDrain(s *settings) *cobra.Command {
	l := &leaving{s: s}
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
			if l.leaders {
				question = fmt.Sprintf("move all leaders off node %d", l.node)
			}
			if undo && l.leaders {
				return usagef("--undo and --leaders-only are mutually exclusive")
			}
			if !undo {
				if err := agree(cmd, l.yes, question); err != nil {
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
				if err := a.Drain(ctx, l.node, client.DrainOptions{LeadersOnly: l.leaders, Undo: undo}); err != nil {
					return err
				}
				if undo || l.noWait {
					return s.sayNode(cmd, l.node, map[bool]string{true: "active", false: "draining"}[undo])
				}
				if err := l.awaitEmpty(cmd.Context(), cmd, a); err != nil {
					return err
				}
				return s.sayNode(cmd, l.node, "drained")
			})
		},
	}
	l.define(cmd)
	cmd.Flags().BoolVar(&l.leaders, "leaders-only", false, "move leaders but keep replicas")
	cmd.Flags().BoolVar(&undo, "undo", false, "return the node to service")
	return cmd
}

func newDecommission(s *settings) *cobra.Command {
	l := &leaving{s: s, end: kvdv1.NodeState_NODE_STATE_REMOVED}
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
			if err := agree(cmd, l.yes, fmt.Sprintf("permanently remove node %d from the cluster", l.node)); err != nil {
				return err
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *client.Admin) error {
				n, err := l.find(ctx, a)
				if err != nil {
					return err
				}
				if n.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
					return s.sayNode(cmd, l.node, "removed already")
				}
				if err := a.Decommission(ctx, l.node); err != nil {
					return err
				}
				if l.noWait {
					return s.sayNode(cmd, l.node, "decommissioning")
				}
				if err := l.awaitEmpty(cmd.Context(), cmd, a); err != nil {
					return err
				}
				return s.sayNode(cmd, l.node, "removed")
			})
		},
	}
	l.define(cmd)
	return cmd
}

func (s *settings) sayNode(cmd *cobra.Command, node uint64, state string) error {
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), map[string]any{"node": node, "state": strings.TrimSuffix(state, " already")})
	}
	words := map[string]string{
		"drained": "is drained and safe to stop", "removed": "has been removed", "removed already": "has already been removed",
		"draining": "is draining", "decommissioning": "is decommissioning", "active": "is active again",
	}
	_, err := fmt.Fprintf(cmd.OutOrStdout(), "node %d %s\n", node, words[state])
	return err
}

func nodeOrNone(id uint64) string {
	if id == 0 {
		return "-"
	}
	return strconv.FormatUint(id, 10)
}
