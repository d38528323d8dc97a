package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func newVerify(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "verify",
		Short: "Check stored checksums and compare replicas",
		Long: `Verify the checksums of all replicated data on every node, and then compare the
replicas of each shard at one log index. The cluster keeps serving. All data is
read twice, so there is no time limit unless you give --timeout. Requires an
operator token.

A corrupt node is rebuilt from its peers. A replica that differs from the other
replicas is halted. The exit code is 10 if anything is damaged or could not be
checked.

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
					err = printVerification(s.textOut(cmd), v)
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
		_, err := terminal.Fprintf(w, "verified %s on %s: checksums are valid and replicas match\n",
			plural(v.Shards, "shard"), plural(v.Nodes, "node"))
		return err
	}
	for _, f := range v.Findings {
		var places []string
		if f.Node != 0 {
			places = append(places, fmt.Sprint("node ", f.Node))
		}
		if f.Shard != nil {
			places = append(places, health.FormatShards([]uint32{*f.Shard}))
		}
		place := cmp.Or(strings.Join(places, ", "), "cluster")
		if _, err := terminal.Fprintf(w, "%s (%s):\n  %s\n", f.Kind, place, f.Detail); err != nil {
			return err
		}
	}
	return nil
}
