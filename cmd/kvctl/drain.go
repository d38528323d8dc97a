package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/schollz/progressbar/v3"
	"github.com/spf13/cobra"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/diagnostics/health"
)

func newDrain(s *settings) *cobra.Command {
	d := &drainRun{s: s, writes: earlierWrites{}}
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
			if d.node, err = parseNode(args[0]); err != nil {
				return err
			}
			if err := d.check(cmd); err != nil {
				return err
			}
			question := fmt.Sprintf("move all leaders and replicas off node %d", d.node)
			if d.leadersOnly {
				question = fmt.Sprintf("move all leaders off node %d", d.node)
			}
			if undo && d.leadersOnly {
				return usagef("--undo and --leaders-only are mutually exclusive")
			}
			if !undo {
				if err := confirm(cmd, d.yes, question); err != nil {
					return err
				}
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				n, err := d.find(ctx, a)
				if err != nil {
					return err
				}
				if n.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
					return fmt.Errorf("%w: node %d has been removed; to rejoin under a new ID, "+
						"start it with --join and an empty data directory", client.ErrConflict, d.node)
				}
				if err := a.Drain(ctx, d.node, admin.DrainOptions{LeadersOnly: d.leadersOnly, Undo: undo}); err != nil {
					return err
				}
				if undo || d.noWait {
					return s.printNodeState(cmd, d.node, map[bool]string{true: "active", false: "draining"}[undo])
				}
				if err := d.awaitEmpty(cmd.Context(), cmd, a); err != nil {
					return err
				}
				s.warnOfBacklogs(cmd.Context(), cmd.ErrOrStderr(), a)
				return s.printNodeState(cmd, d.node, "drained")
			})
		},
	}
	d.define(cmd)
	cmd.Flags().BoolVar(&d.leadersOnly, "leaders-only", false, "move leaders but keep replicas")
	cmd.Flags().BoolVar(&undo, "undo", false, "cancel the drain, so that the node is assigned leaders and replicas again")
	return cmd
}

func newDecommission(s *settings) *cobra.Command {
	d := &drainRun{s: s, finalState: kvdv1.NodeState_NODE_STATE_REMOVED}
	cmd := &cobra.Command{
		Use:   "decommission NODE",
		Short: "Permanently remove a node",
		Long: `Move all replicas off NODE and remove it from the cluster. If the node is lost, its replicas are
rebuilt from other copies. The command is idempotent and cannot be undone. The node can rejoin
under a new ID with an empty data directory.` + waitHelp,
		Example: `  kvctl decommission 3 --yes`,
		Args:    exactArgs("NODE"),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if d.node, err = parseNode(args[0]); err != nil {
				return err
			}
			if err := d.check(cmd); err != nil {
				return err
			}
			if err := confirm(cmd, d.yes, fmt.Sprintf("permanently remove node %d from the cluster", d.node)); err != nil {
				return err
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				n, err := d.find(ctx, a)
				if err != nil {
					return err
				}
				if n.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
					return s.printNodeState(cmd, d.node, "removed already")
				}
				if err := a.Decommission(ctx, d.node); err != nil {
					return err
				}
				if d.noWait {
					return s.printNodeState(cmd, d.node, "decommissioning")
				}
				if err := d.awaitEmpty(cmd.Context(), cmd, a); err != nil {
					return err
				}
				s.warnOfBacklogs(cmd.Context(), cmd.ErrOrStderr(), a)
				return s.printNodeState(cmd, d.node, "removed")
			})
		},
	}
	d.define(cmd)
	return cmd
}

// waitHelp is the help text shared by drain and decommission.
const waitHelp = `

The exit code is 4 if too few nodes would remain for the replicas, and 5 if --wait or --timeout
expires. The operation then continues; follow it with kvctl members. Requires an operator token.`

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
	writes      earlierWrites
}

// earlierWrites has, for each writable namespace, a log index that follows the writes that were acknowledged
// before the drain. It is fixed when first seen, so that later writes cannot delay the drain forever.
type earlierWrites map[string]uint64

// unchecked returns the namespaces for which the backlogs may omit holders of those writes. A leader surveys
// the holders periodically, and there is no backlog while leadership moves.
func (w earlierWrites) unchecked(namespaces []admin.Namespace, backlogs []*kvdv1.Backlog) (names []string) {
	checked := map[string]bool{}
	for _, b := range backlogs {
		name := b.GetNamespace()
		if _, seen := w[name]; !seen {
			w[name] = b.GetThrough()
		}
		idle := b.GetChanges() == 0 && b.GetOpenBytes() == 0
		checked[name] = idle || b.GetPieces().GetThrough() >= w[name]
	}
	for _, ns := range namespaces {
		// A URL that was named after its first use still reports its backlog under the URL.
		if ns.Written && !checked[ns.Name] && !checked[ns.Origin] {
			names = append(names, ns.Name)
		}
	}
	slices.Sort(names)
	return names
}

func (d *drainRun) define(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&d.noWait, "no-wait", false, "return as soon as the request is accepted")
	cmd.Flags().DurationVar(&d.wait, "wait", time.Hour, "how long to wait for completion; 0 is the same as --no-wait")
	cmd.Flags().BoolVarP(&d.yes, "yes", "y", false, "skip the confirmation prompt")
}

// check validates --wait, treats 0 as --no-wait, and applies --timeout.
func (d *drainRun) check(cmd *cobra.Command) error {
	if timeoutLimitsWait(cmd) {
		d.wait = d.s.timeout
	}
	if d.wait < 0 {
		return usagef("--wait %v: must not be negative", d.wait)
	}
	d.noWait = d.noWait || d.wait == 0
	return nil
}

// find returns the membership record of the node being drained. As a side effect, the client
// discovers the other members, which it needs if its only endpoint is the node being removed.
func (d *drainRun) find(ctx context.Context, a *admin.Client) (*kvdv1.NodeRecord, error) {
	return findNode(ctx, a, d.node)
}

// awaitEmpty reports progress until the node is drained or the wait expires.
func (d *drainRun) awaitEmpty(parent context.Context, cmd *cobra.Command, a *admin.Client) error {
	ctx, cancel := context.WithTimeout(parent, d.wait)
	defer cancel()
	out := cmd.ErrOrStderr()
	var bar *progressbar.ProgressBar
	total := 0
	lastPrint := time.Time{}
	lastFailure := time.Time{}
	left := remaining{}
	problem := ""
	known := false
	// The first poll ignores --wait, so that even a short wait reports the node's state.
	for pollCtx := parent; ; pollCtx = ctx {
		now, why, err := d.poll(pollCtx, a)
		switch {
		case err == nil:
			left = now
			problem = why
			known = true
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
			goal, noun := left.goal(d.leadersOnly)
			total = max(total, goal)
			if isTerminal(out) {
				if bar == nil {
					bar = progressbar.NewOptions(total+1, progressbar.OptionSetWriter(out), progressbar.OptionClearOnFinish())
				}
				// The progress bar disappears when it is full. Give it one extra step, so that it
				// stays visible while the node has no shards left but still has a role in the meta
				// group.
				bar.Describe(fmt.Sprintf("node %d still has %s%s", d.node, left, problem))
				_ = bar.Set(total - goal) // rendering errors are not fatal
			} else if time.Since(lastPrint) >= progressInterval {
				lastPrint = time.Now()
				share := ""
				if total > 0 {
					share = fmt.Sprintf(" (%d of %s left)", goal, plural(total, noun))
				}
				fmt.Fprintf(out, "node %d still has %s%s%s\n", d.node, left, share, problem)
			}
		} else if ctx.Err() == nil && time.Since(lastFailure) >= progressInterval {
			lastFailure = time.Now()
			if bar != nil {
				_ = bar.Clear()
			}
			fmt.Fprintf(out, "node %d: failed to check the progress of the drain: %v\n", d.node, err)
		}
		select {
		case <-time.After(300 * time.Millisecond):
		case <-ctx.Done():
			if parent.Err() != nil {
				return fmt.Errorf("%w: node %d continues to drain; see kvctl members for progress", errInterrupted, d.node)
			}
			if err != nil {
				return fmt.Errorf("failed to check whether node %d is drained: %w", d.node, err)
			}
			return fmt.Errorf("%w: node %d still has %s%s; the drain continues; see kvctl members for "+
				"progress and kvctl cluster health for problems", client.ErrUnavailable, d.node, left, problem)
		}
	}
}

func (d *drainRun) notSafe(why string) error {
	return fmt.Errorf("%w: node %d leads no shards, but %w to stop: %s", client.ErrUnavailable, d.node, errNotSafe, why)
}

// poll returns the replicas and roles that the node still holds and, if known, why the drain is
// delayed.
func (d *drainRun) poll(ctx context.Context, a *admin.Client) (left remaining, problem string, err error) {
	call, cancel := context.WithTimeout(ctx, d.s.timeout)
	defer cancel()
	list, err := a.Members(call)
	if err != nil {
		return remaining{}, "", err
	}
	isServer := false // a cache node that is forgotten meanwhile has no entry
	for _, m := range list {
		if m.GetNode().GetNodeId() == d.node {
			isServer = m.GetNode().GetRole() == kvdv1.Role_ROLE_SERVER
			left = remainingOf(m, d.leadersOnly)
			left.member = d.finalState != 0 && m.GetNode().GetState() != d.finalState
		}
	}
	if quorumRisk := quorumWithout(list, d.node); quorumRisk != "" && isServer && d.finalState == 0 {
		if d.leadersOnly && left.count() == 0 {
			// The meta group needs this node for a quorum. A leaders-only drain leaves the node a
			// voter, so fail now instead of waiting.
			return remaining{}, "", d.notSafe(quorumRisk)
		}
		if !d.leadersOnly {
			left.metaVote = true
			problem = ": " + quorumRisk
		}
	}
	// Stopping the meta group leader would block metadata changes until the next election. A drain
	// therefore waits for that leadership to move. A decommission skips this check because it waits
	// for the node's removal.
	if left.count() == 0 && d.finalState == 0 {
		if left.metaLeader, err = d.leadsMeta(call, a); err != nil {
			return remaining{}, "", err
		}
		if left.metaLeader {
			problem = ": waiting for the leadership of the meta group (shard 0) to move; if this persists, " +
				"run kvctl transfer 0 NODE"
		}
	}
	if left.count() == 0 && d.leadersOnly {
		survey, err := a.Report(call)
		if err != nil {
			return remaining{}, "", err
		}
		lost, catchingUp := health.QuorumWithout(survey, d.node)
		if len(lost) > 0 {
			return remaining{}, "", d.notSafe(fmt.Sprintf("%s would lose quorum; check the other nodes "+
				"with kvctl cluster health and undo the drain of any that have restarted", health.FormatShards(lost)))
		}
		left.needed = len(catchingUp)
		if left.needed > 0 {
			problem = ": other voters of " + health.FormatShards(catchingUp) + " are still receiving a snapshot"
		}
		namespaces, err := a.Namespaces(call)
		if err != nil {
			return remaining{}, "", err
		}
		left.unchecked = d.writes.unchecked(namespaces, health.Backlogs(survey))
		if len(left.unchecked) > 0 {
			return left, problem + ": waiting for a leader to report which nodes hold them", nil
		}
		left.lastCopies = health.PiecesWithout(survey, d.node)
		if len(left.lastCopies) > 0 {
			problem += ": waiting until they are uploaded or copied; undo the drain of any node that has restarted"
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

// confirm prompts for confirmation unless the yes parameter (the --yes flag) is true. It fails if
// standard input is not a terminal.
func confirm(cmd *cobra.Command, yes bool, question string) error {
	if yes {
		return nil
	}
	in := cmd.InOrStdin()
	if !isTerminal(in) {
		return usagef("cannot ask for confirmation without a terminal; pass --yes to %s", question)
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

func (s *settings) printNodeState(cmd *cobra.Command, node uint64, state string) error {
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), map[string]any{"node": node, "state": strings.TrimSuffix(state, " already")})
	}
	messages := map[string]string{
		"drained": "is drained and safe to stop", "removed": "has been removed",
		"removed already": "has already been removed",
		"draining":        "is draining", "decommissioning": "is decommissioning", "active": "is active again",
	}
	_, err := fmt.Fprintf(cmd.OutOrStdout(), "node %d %s\n", node, messages[state])
	return err
}

// remaining describes the replicas and roles that a draining node still has.
type remaining struct {
	replicas, leaders int  // shard replicas held and shards led
	copies            int  // of pieces
	metaVote          bool // the meta group needs the node for a quorum
	metaLeader        bool // the node leads the meta group
	member            bool // the node has not been removed yet
	needed            int  // shards that temporarily need the node for a quorum

	lastCopies []string // namespaces with dirty pieces that no other node could serve
	unchecked  []string // namespaces for which that is not known yet
}

// remainingOf counts the replicas and leaders that remain on member m, ignoring replicas and
// pieces if leadersOnly is set.
func remainingOf(m *kvdv1.MemberStatus, leadersOnly bool) remaining {
	r := remaining{replicas: int(m.GetReplicas()), leaders: int(m.GetLeaders()), copies: int(m.GetCopies())}
	if leadersOnly {
		r.replicas = 0
		r.copies = 0
	}
	return r
}

func (r remaining) count() int {
	n := r.replicas + r.leaders + r.copies + r.needed + len(r.lastCopies) + len(r.unchecked)
	for _, has := range []bool{r.metaVote, r.metaLeader, r.member} {
		if has {
			n++
		}
	}
	return n
}

// goal returns the amount of work left and its unit (leaders or replicas), for progress reporting.
func (r remaining) goal(leadersOnly bool) (n int, noun string) {
	if leadersOnly {
		return r.leaders, "leader"
	}
	return r.replicas, "replica"
}

// String returns a phrase that completes "node N still has".
func (r remaining) String() string {
	var parts []string
	if r.replicas > 0 {
		parts = append(parts, plural(r.replicas, "replica"))
	}
	if r.copies > 0 {
		parts = append(parts, plural(r.copies, "piece")+" of written values")
	}
	if r.leaders > 0 {
		parts = append(parts, "leadership of "+plural(r.leaders, "shard"))
	}
	if r.metaVote {
		parts = append(parts, "a vote in the meta group")
	}
	if r.metaLeader {
		parts = append(parts, "leadership of the meta group")
	}
	if r.member {
		parts = append(parts, "cluster membership")
	}
	if r.needed > 0 {
		parts = append(parts, "a vote needed for the quorum of "+plural(r.needed, "shard"))
	}
	if len(r.lastCopies) > 0 {
		parts = append(parts, "the last copy of writes to "+strings.Join(r.lastCopies, ", "))
	}
	if len(r.unchecked) > 0 {
		parts = append(parts, "a possible copy of writes to "+strings.Join(r.unchecked, ", "))
	}
	if last := len(parts) - 1; last > 0 {
		return strings.Join(parts[:last], ", ") + " and " + parts[last]
	}
	return strings.Join(parts, "")
}

// leadsMeta reports whether the node still leads the meta group.
func (d *drainRun) leadsMeta(ctx context.Context, a *admin.Client) (bool, error) {
	now, err := fetchShard(ctx, a, 0)
	if errors.Is(err, client.ErrIncompatible) {
		return false, nil // the nodes do not implement the Shards RPC
	}
	if err != nil {
		return false, fmt.Errorf("failed to check whether node %d leads the meta group: %w", d.node, err)
	}
	return now.Leader == d.node, nil
}

// unresponsiveMs is the time without messages after which a connected node no longer counts toward
// a quorum. Mistaking a healthy node for an unresponsive one only delays a drain.
const unresponsiveMs = 5000

// quorumWithout explains why the meta group would lose quorum if the given node and all draining
// nodes stopped. It returns "" if the quorum would hold.
func quorumWithout(list []*kvdv1.MemberStatus, node uint64) string {
	voters, left := 0, 0
	for _, m := range list {
		if !m.GetVoter() {
			continue
		}
		voters++
		stops := m.GetNode().GetNodeId() == node
		switch m.GetNode().GetState() {
		case kvdv1.NodeState_NODE_STATE_DRAINING, kvdv1.NodeState_NODE_STATE_DECOMMISSIONING,
			kvdv1.NodeState_NODE_STATE_REMOVED:
			stops = true // the operator may stop this node at any time
		}
		if m.GetLive() && m.GetLastSeenAgoMs() < unresponsiveMs && !stops {
			left++
		}
	}
	need := voters/2 + 1
	if voters == 0 || left >= need {
		return ""
	}
	return fmt.Sprintf("the meta group would lose quorum: %d of its %d voters would remain available, "+
		"but it needs %d; start an unreachable node, add a node or undo a drain",
		left, voters, need)
}
