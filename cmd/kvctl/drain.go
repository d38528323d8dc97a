package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/time/rate"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/drain"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func newDrain(s *settings) *cobra.Command {
	d := &drainRun{s: s, goal: drain.Stop}
	var undo, leadersOnly bool
	cmd := &cobra.Command{
		Use:   "drain NODE",
		Short: "Move leaders and replicas off a node",
		Long: `Move all leaders and replicas off NODE, and wait until the node is safe to stop.
The node remains a member, but is assigned nothing until you run the command
with --undo. Before a restart, use --leaders-only.` + waitHelp,
		Example: `  kvctl drain 3
  kvctl drain 3 --leaders-only --yes &&
    ssh node3 systemctl restart kvd && kvctl drain 3 --undo`,
		Args: exactArgs("NODE"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := d.parse(cmd, args[0]); err != nil {
				return err
			}
			question := fmt.Sprintf("move all leaders and replicas off node %d", d.node)
			if leadersOnly {
				d.goal = drain.Restart
				question = fmt.Sprintf("move all leaders off node %d", d.node)
			}
			if undo && leadersOnly {
				return usagef("--undo and --leaders-only are mutually exclusive")
			}
			if !undo {
				if err := confirm(cmd, d.yes, question); err != nil {
					return err
				}
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				n, err := findNode(ctx, a, d.node)
				if err != nil {
					return err
				}
				if n.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
					return fmt.Errorf("%w: node %d has been removed; to rejoin under a new ID, "+
						"start it with --join and an empty data directory", kvd.ErrConflict, d.node)
				}
				if err := a.Drain(ctx, d.node, admin.DrainOptions{LeadersOnly: leadersOnly, Undo: undo}); err != nil {
					return err
				}
				if undo {
					return s.printNodeState(cmd, d.node, "active")
				}
				return d.finish(cmd, a, "draining", "drained")
			})
		},
	}
	d.define(cmd)
	cmd.Flags().BoolVar(&leadersOnly, "leaders-only", false, "move leaders but keep replicas")
	cmd.Flags().BoolVar(&undo, "undo", false, "cancel the drain, so that the node is assigned leaders and replicas again")
	return cmd
}

func newDecommission(s *settings) *cobra.Command {
	d := &drainRun{s: s, goal: drain.Remove}
	cmd := &cobra.Command{
		Use:   "decommission NODE",
		Short: "Permanently remove a node",
		Long: `Move all replicas off NODE, and remove the node from the cluster. If the node is
lost, its replicas are rebuilt from the replicas on other nodes. The command is
idempotent and cannot be undone. With an empty data directory, the node can join
again under a new ID.` + waitHelp,
		Example: `  kvctl decommission 3 --yes`,
		Args:    exactArgs("NODE"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := d.parse(cmd, args[0]); err != nil {
				return err
			}
			if err := confirm(cmd, d.yes, fmt.Sprintf("permanently remove node %d from the cluster", d.node)); err != nil {
				return err
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				n, err := findNode(ctx, a, d.node)
				if err != nil {
					return err
				}
				if n.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
					return s.printNodeState(cmd, d.node, "removed already")
				}
				if err := a.Decommission(ctx, d.node); err != nil {
					return err
				}
				return d.finish(cmd, a, "decommissioning", "removed")
			})
		},
	}
	d.define(cmd)
	return cmd
}

// waitHelp is the help text shared by drain and decommission.
const waitHelp = `

The exit code is 4 if too few nodes would remain for the replicas. It is 5 if
--wait or --timeout expires. The cluster then continues the operation, which you
can follow with kvctl cluster members -o wide. Requires an operator token.`

// drainRun holds the options of a drain or decommission command.
type drainRun struct {
	s      *settings
	node   uint64
	noWait bool
	wait   time.Duration
	yes    bool
	goal   drain.Goal
}

func (d *drainRun) define(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&d.noWait, "no-wait", false, "return as soon as the request is accepted")
	cmd.Flags().DurationVar(&d.wait, "wait", time.Hour, "how long to wait for completion; 0 is the same as --no-wait")
	cmd.Flags().BoolVarP(&d.yes, "yes", "y", false, "skip the confirmation prompt")
}

// parse sets the node, validates --wait, treats 0 as --no-wait, and applies --timeout.
func (d *drainRun) parse(cmd *cobra.Command, node string) (err error) {
	if d.node, err = parseNode(node); err != nil {
		return err
	}
	if timeoutLimitsWait(cmd) {
		d.wait = d.s.timeout
	}
	if d.wait < 0 {
		return usagef("--wait %v: must not be negative", d.wait)
	}
	d.noWait = d.noWait || d.wait == 0
	return nil
}

// finish reports progress until the node is drained or the wait expires, and then prints the state done. With
// --no-wait, it only prints the state started.
func (d *drainRun) finish(cmd *cobra.Command, a *admin.Client, started, done string) error {
	if d.noWait {
		return d.s.printNodeState(cmd, d.node, started)
	}
	err := drain.Wait(cmd.Context(), a, drain.Options{
		Node:        d.node,
		Goal:        d.goal,
		Timeout:     d.wait,
		PollTimeout: d.s.timeout,
		Observer: &drainProgress{
			out:     cmd.ErrOrStderr(),
			node:    d.node,
			goal:    d.goal,
			waiting: rate.Sometimes{Interval: progressInterval},
			failed:  rate.Sometimes{Interval: progressInterval},
		},
	})
	if err != nil && cmd.Context().Err() != nil {
		return fmt.Errorf("%w: node %d continues to drain; see kvctl cluster members for progress", errInterrupted, d.node)
	}
	if err != nil {
		return err
	}
	d.s.warnOfBacklogs(cmd.Context(), cmd.ErrOrStderr(), a)
	return d.s.printNodeState(cmd, d.node, done)
}

// drainProgress is a [drain.Observer] that prints a line at most once per progressInterval.
type drainProgress struct {
	out  io.Writer
	node uint64
	goal drain.Goal

	total           int // the most replicas or leaders that the node has had
	waiting, failed rate.Sometimes
}

func (p *drainProgress) Waiting(left drain.Remaining) {
	count, noun := left.Replicas, "replica"
	if p.goal == drain.Restart {
		count, noun = left.Leaders, "leader"
	}
	p.total = max(p.total, count)
	share := ""
	if p.total > 0 {
		share = fmt.Sprintf(" (%d of %s left)", count, plural(p.total, noun))
	}
	p.waiting.Do(func() { terminal.Fprintf(p.out, "node %d still has %s%s%s\n", p.node, left, share, left.Why()) })
}

func (p *drainProgress) PollFailed(err error) {
	p.failed.Do(func() {
		terminal.Fprintf(p.out, "node %d: failed to check the progress of the drain: %v\n", p.node, err)
	})
}

// confirm prompts for confirmation unless the yes parameter (the --yes flag) is true. It fails if
// standard input is not a terminal.
func confirm(cmd *cobra.Command, yes bool, question string) error {
	if yes {
		return nil
	}
	in := cmd.InOrStdin()
	if !terminal.Is(in) {
		return usagef("cannot ask for confirmation without a terminal; pass --yes to %s", question)
	}
	terminal.Fprintf(cmd.ErrOrStderr(), "%s? [y/N] ", question)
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
	result := map[string]any{"node": node, "state": strings.TrimSuffix(state, " already")}
	messages := map[string]string{
		"drained": "is drained and safe to stop", "removed": "has been removed",
		"removed already": "has already been removed",
		"draining":        "is draining", "decommissioning": "is decommissioning", "active": "is active again",
	}
	return s.printResult(cmd, result, "node %d %s", node, messages[state])
}
