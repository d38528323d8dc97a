package main

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func newVerify(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "verify",
		Short: "Check stored checksums and compare replicas",
		Long: `Verify the checksums of all replicated data on every node, then compare the replicas of
each shard at one log index. The cluster keeps serving. All data is read twice, so there is no
time limit unless you give --timeout. Requires an operator token.

A corrupt node is rebuilt from its peers. A replica that differs from the others is halted.
The exit code is 10 if anything is damaged or could not be checked.

See docs/reference/integrity.md.`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.withAdmin(cmd.Context(), func(_ context.Context, a *admin.Client) error {
				ctx, cancel := s.waitContext(cmd)
				defer cancel()
				v, err := a.Verify(ctx)
				switch {
				case errors.Is(err, context.DeadlineExceeded):
					err = fmt.Errorf("verify: %w; raise or omit --timeout", err)
				case err != nil:
				case s.output == "json":
					err = printJSON(cmd.OutOrStdout(), v)
				default:
					err = printVerification(cmd.OutOrStdout(), v)
				}
				if err != nil || len(v.Findings) == 0 {
					return err
				}
				return fmt.Errorf("%w: verification found %s; run kvctl cluster health for remedies",
					errDegraded, plural(len(v.Findings), "problem"))
			})
		},
	}
}

func printVerification(w io.Writer, v admin.Verification) error {
	if len(v.Findings) == 0 {
		_, err := fmt.Fprintf(w, "verified %s on %s: checksums are valid and replicas match\n",
			plural(v.Shards, "shard"), plural(v.Nodes, "node"))
		return err
	}
	t := newTable(w, "problem", "node", "shard", "detail")
	for _, f := range v.Findings {
		node, shard := "-", "-"
		if f.Node != 0 {
			node = fmt.Sprint(f.Node)
		}
		if f.Shard != nil {
			shard = health.FormatShards([]uint32{*f.Shard})
		}
		t.AppendRow([]any{f.Kind, node, shard, f.Detail})
	}
	t.Render()
	return nil
}
