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

// memberRow is one node as the leader of group 0 knows it.
type memberRow struct {
	Node    uint64 `json:"node"`
	Address string `json:"address"`
	State   string `json:"state"`
	Live    bool   `json:"live"`
	// SilentMs is since the leader of group 0 received anything of the node; unset: nothing
	// was since that leader started, or its version does not say.
	SilentMs *uint64 `json:"silent_ms,omitempty"`
	Voter    bool    `json:"votes_in_group_0"`
	Replicas uint32  `json:"replicas"`
	Leads    uint32  `json:"leads"`
	Bytes    uint64  `json:"bytes"`
	Zone     string  `json:"zone,omitempty"`
	Rack     string  `json:"rack,omitempty"`
	Host     string  `json:"host,omitempty"`
	Version  string  `json:"version,omitempty"`
	// Protocol is what that version understands; unset: the node did not answer.
	Protocol *uint32 `json:"protocol,omitempty"`
	Since    string  `json:"since,omitempty"`
	// Gossip is a hint of whether the node lives; unset where no node gossips.
	Gossip *gossipRow `json:"gossip,omitempty"`
}

// gossipRow is what the others hear of a node beside Raft.
type gossipRow struct {
	State    string `json:"state"` // alive, suspect, dead, left, never heard, or off: it does not gossip
	Since    string `json:"since,omitempty"`
	Heard    string `json:"heard,omitempty"` // when it last answered the observer
	Observer uint64 `json:"observer"`        // the node that says so
}

// addGossip asks the nodes that live whom they hear; it tells whether any gossips.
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
			// What the others make of it says nothing: it was never to be heard.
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

// String is for a column.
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

// silence for a column: "-" where it is not known.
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

// commonProtocol says what the cluster as a whole can use.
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
		return "protocol of all: not known, for there is no answer of node " + strings.Join(silent, ", ")
	}
	return fmt.Sprintf("protocol of all: %d", least)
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
		Short: "Show the nodes of the cluster",
		Long: `Shows the nodes as the leader of the cluster's own group knows them: state, whether it has a connection
of theirs (live), how long it received nothing of them (silent), how many replicas they hold and lead,
and their failure domains. A node is joining until it has what the cluster knows, then active; draining
or decommissioned while its replicas are moved away; gone when it has left.

A node sends a sign of life every heartbeat: one that runs is silent for some tenths of a second, or for
a few seconds under heavy load. The connection of one that hangs, or whose host is gone, ends only after
some 20 s: until then it is live, and silent for longer and longer. A node that did not answer the
leader when it was asked just now has no protocol.

Where nodes gossip (kvd start --gossip-listen) a column shows what they hear of each other beside that:
alive, suspect, dead, left (it said that it stops), never heard, or off (the node itself does not
gossip). That is a hint; nothing is decided by it. The protocol is what a node's version understands;
what is new in one is used only when all nodes are known to understand it. Wants an operator's token.`,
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
				header := []any{"node", "address", "state", "live", "silent", "group 0", "replicas", "leads", "bytes", "zone", "rack", "host", "version", "protocol"}
				if gossips {
					header = append(header, "gossip")
				}
				t := newTable(cmd.OutOrStdout(), header...)
				for _, r := range rows {
					part := "learns"
					if r.Voter {
						part = "votes"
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
	cmd.Flags().BoolVar(&all, "all", false, "also those that have left")
	return cmd
}

func parseNode(s string) (uint64, error) {
	node, err := strconv.ParseUint(s, 10, 64)
	if err != nil || node == 0 {
		return 0, usagef("node %q: want the number of a node, from 1; kvctl members lists them", s)
	}
	return node, nil
}

// agree asks a person before something dangerous. Without one to ask it wants --yes.
func agree(cmd *cobra.Command, yes bool, question string) error {
	if yes {
		return nil
	}
	in := cmd.InOrStdin()
	if !isTerminal(in) {
		return usagef("%s: nobody is there to ask, so give --yes", question)
	}
	fmt.Fprintf(cmd.ErrOrStderr(), "%s? [y/N] ", question)
	line, err := bufio.NewReader(&endingReader{ctx: cmd.Context(), r: in}).ReadString('\n')
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if a := strings.ToLower(strings.TrimSpace(line)); a != "y" && a != "yes" {
		return errors.New("nothing was done")
	}
	return nil
}

// errNotSafe: what can be moved was moved, and the node must not stop all the same.
var errNotSafe = errors.New("it is not safe")

// leaving is how a node gives away what it has.
type leaving struct {
	s       *settings
	node    uint64
	noWait  bool
	wait    time.Duration
	yes     bool
	leaders bool // only those count
	end     kvdv1.NodeState
}

func (l *leaving) define(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&l.noWait, "no-wait", false, "return when it is decided; kvctl members tells how far it is")
	cmd.Flags().DurationVar(&l.wait, "wait", time.Hour, "how long to wait until nothing is left; 0: not at all, as --no-wait")
	cmd.Flags().BoolVarP(&l.yes, "yes", "y", false, "do not ask")
}

// check what was given before anything is asked of anyone. A wait of 0 is none: what was
// ordered is under way then, and that is a success.
func (l *leaving) check() error {
	if l.wait < 0 {
		return usagef("--wait %v: want 0 (return when it is decided, as --no-wait) or more", l.wait)
	}
	l.noWait = l.noWait || l.wait == 0
	return nil
}

// waitHelp is for the commands that wait until a node is empty.
const waitHelp = `

Exit code 0 where nothing is left; with --no-wait or --wait 0, where it is decided: it goes on, and
kvctl members tells how far it is. 5 where something is left when --wait is over; it goes on then, too.`

// find is what the cluster knows of the node. It lets a learn where the others are, too:
// the one that was asked may be the one that leaves.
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
	return nil, fmt.Errorf("%w: there never was a node %d: kvctl members lists them", client.ErrNotFound, node)
}

// awaitEmpty shows the progress until the node has nothing any more.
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
			err = nil // the wait was over in the midst of it: what was known a moment ago counts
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
				// One step more than there are: a bar at its end shows nothing any more, and a vote
				// or the lead of group 0 may be what is left.
				bar.Describe(fmt.Sprintf("node %d still has %s%s", l.node, left, problem))
				_ = bar.Set(most - goal) // a bar that can not be drawn is no reason to stop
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
			fmt.Fprintf(out, "node %d: how far it is, is not known now: %v\n", l.node, err)
		}
		select {
		case <-time.After(300 * time.Millisecond):
		case <-ctx.Done():
			if parent.Err() != nil {
				return fmt.Errorf("%w: what was begun with node %d goes on, and kvctl members tells how far it is", errInterrupted, l.node)
			}
			if err != nil {
				return fmt.Errorf("whether node %d is empty is not known: %w", l.node, err)
			}
			return fmt.Errorf("%w: node %d still has %s%s; it goes on: kvctl members tells how far it is, and kvctl cluster health whether anything stands in its way", client.ErrUnavailable, l.node, left, problem)
		}
	}
}

func (l *leaving) notSafe(why string) error {
	return fmt.Errorf("%w: node %d leads nothing, but %w to stop: %s", client.ErrUnavailable, l.node, errNotSafe, why)
}

// look tells what the node still has.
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
			// It keeps its vote: nothing is to be waited for.
			return rest{}, "", l.notSafe(lacks)
		}
		if !l.leaders {
			left.vote = true
			problem = ": " + lacks
		}
	}
	// While group 0 elects a leader anew nobody decides about nodes and namespaces. Who
	// leaves for good is awaited until it has left.
	if left.count() == 0 && l.end == 0 {
		if left.group0, err = l.leadsGroup0(call, a); err != nil {
			return rest{}, "", err
		}
		if left.group0 {
			problem = ": the cluster hands it to another node that is active, votes there and is heard; if that lasts, kvctl transfer 0 NODE does it"
		}
	}
	if left.count() == 0 && l.leaders {
		survey, err := a.Survey(call)
		if err != nil {
			return rest{}, "", err
		}
		lost, soon := health.LostWithout(survey, l.node)
		if len(lost) > 0 {
			return rest{}, "", l.notSafe(fmt.Sprintf("too few of those that vote in %s would be left: see that the other nodes run (kvctl cluster health), and undo the drain of those that are back", health.NameShards(lost)))
		}
		if left.needed = len(soon); left.needed > 0 {
			problem = ": others that vote in " + health.NameShards(soon) + " are still being sent a snapshot"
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
		Short: "Move leaders and replicas away from a node",
		Long: `Has the leaders and then the replicas of NODE moved to others, and waits until it has none: then it is
safe to stop, for the cluster's own group too. It stays a member, gets nothing new, and with --undo its
share again. Where the other nodes are too few to hold all replicas this is refused (exit code 4); with
--leaders-only replicas stay, which is what a restart needs. The cluster hands over the lead of group 0
(its own) too, and that is awaited. Clients notice nothing. Wants an operator's token.` + waitHelp,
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
			question := fmt.Sprintf("move all leaders and replicas away from node %d", l.node)
			if l.leaders {
				question = fmt.Sprintf("move all leaders away from node %d", l.node)
			}
			if undo && l.leaders {
				return usagef("--undo and --leaders-only: give one of them")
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
					return fmt.Errorf("%w: node %d has left the cluster, and its id is never used again: with an empty directory and --join it comes back under another", client.ErrConflict, l.node)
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
	cmd.Flags().BoolVar(&l.leaders, "leaders-only", false, "let replicas stay: for a node that is back soon")
	cmd.Flags().BoolVar(&undo, "undo", false, "let the node have its share again")
	return cmd
}

func newDecommission(s *settings) *cobra.Command {
	l := &leaving{s: s, end: kvdv1.NodeState_NODE_STATE_REMOVED}
	cmd := &cobra.Command{
		Use:   "decommission NODE",
		Short: "Take a node out of the cluster for good",
		Long: `Has everything that NODE holds moved to others, and then has it leave. A node that is lost is taken out
in the same way: what it held is made anew from the other replicas. Its id is never used again; with
an empty directory and --join it comes back under another. It can not be undone, and is refused (exit code 4)
where the nodes that are left are too few to hold all replicas. To repeat it does no harm. Wants an operator's token.` + waitHelp,
		Example: `  kvctl decommission 3 --yes`,
		Args:    exactArgs("NODE"),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if l.node, err = parseNode(args[0]); err != nil {
				return err
			}
			if err := l.check(); err != nil {
				return err
			}
			if err := agree(cmd, l.yes, fmt.Sprintf("take node %d out of the cluster for good", l.node)); err != nil {
				return err
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *client.Admin) error {
				n, err := l.find(ctx, a)
				if err != nil {
					return err
				}
				if n.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
					return s.sayNode(cmd, l.node, "gone already")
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
		"drained": "is drained: it is safe to stop", "removed": "has left the cluster; its id is never used again", "gone already": "has left the cluster already; its id is never used again",
		"draining": "is being drained", "decommissioning": "is leaving", "active": "is active again",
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
