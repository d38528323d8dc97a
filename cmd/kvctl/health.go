package main

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// errDegraded indicates that the printed health report has the verdict "degraded".
var errDegraded = errors.New("degraded")

func newCluster(s *settings) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cluster",
		Short: "Check the cluster, list its members, and move its shards",
		Args:  cliflags.UnknownCommand,
		RunE:  cliflags.RequireCommand,
	}
	cmd.AddCommand(newHealth(s), newVerify(s), newMembers(s), newShards(s), newRebalance(s), newTransfer(s))
	return cmd
}

func newHealth(s *settings) *cobra.Command {
	var limits health.Limits
	cmd := &cobra.Command{
		Use:   "health",
		Short: "Check cluster health",
		Long: `Query all nodes in parallel, and print a verdict with reasons and remedies.
Requires an operator token.

  healthy      exit code 0: no problems; planned changes are listed as info
  degraded     exit code 10: all keys are available, but the cluster needs
               attention
  unavailable  exit code 5: some keys cannot be read or written from this host

See docs/reference/health.md for the reason codes.`,
		Example: `  kvctl -o json cluster health | jq '.reasons[] | select(.level != "info")'
  until kvctl cluster health >/dev/null; do sleep 1; done`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if limits.LagEntries == 0 {
				return usagef("--max-lag 0: must be positive")
			}
			if limits.MoveTime <= 0 {
				return usagef("--move-limit %v: must be positive", limits.MoveTime)
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				survey, err := a.Report(ctx)
				if err != nil {
					return err
				}
				r := health.Check(survey, limits)
				if s.output == "json" {
					err = printJSON(cmd.OutOrStdout(), r)
				} else {
					err = printHealth(s.textOut(cmd), r)
				}
				return errors.Join(err, verdictError(r))
			})
		},
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.Uint64Var(&limits.LagEntries, "max-lag", health.DefaultLimits.LagEntries,
		"number of log entries that a voter may lag behind its leader before the cluster counts as degraded")
	fs.DurationVar(&limits.MoveTime, "move-limit", health.DefaultLimits.MoveTime,
		"how long a replica move, join, drain or upgrade may take before it counts as degraded")
	return cmd
}

func printHealth(w io.Writer, r health.Report) error {
	_, err := terminal.Fprintf(w, "%s: %d of %s reachable, %d of %s serving\n",
		r.Verdict, r.Reachable, plural(r.Nodes, "node"), r.Serving, plural(r.Shards, "shard"))
	if err != nil {
		return err
	}
	for _, reason := range r.Reasons {
		if _, err := terminal.Fprintf(w, "\n%s (%s):\n  %s\n", reason.Level, reason.Code, reason.Text); err != nil {
			return err
		}
	}
	return nil
}

// verdictError returns nil for a healthy cluster. Otherwise it returns an error that selects the
// exit code and states the most severe reason.
func verdictError(r health.Report) error {
	class := errDegraded
	switch r.Verdict {
	case health.Healthy:
		return nil
	case health.Unavailable:
		class = kvd.ErrUnavailable
	}
	more := ""
	if n := len(r.Reasons) - 1; n > 0 {
		more = fmt.Sprintf(" (and %d more)", n)
	}
	return fmt.Errorf("%w: %s%s", class, r.Reasons[0].Text, more)
}
