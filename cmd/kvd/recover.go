package main

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/server"
)

func newRecover() *cobra.Command {
	var into string
	var dryRun bool
	cmd := &cobra.Command{
		Use:   "recover DIR...",
		Short: "Salvage data directories into a new cluster after quorum loss",
		Long: `Build the first node of a new cluster from the surviving data directories of a
cluster that has permanently lost its quorum. Stop all nodes first. The data in
DIR is not changed.

A large write that awaits upload is stored in pieces. To recover the pieces,
also name each --write-dir of the nodes, and the data directories of cache
nodes.

Each shard is taken from its newest readable replica. The report lists the
shards that may have lost acknowledged writes, and the files that awaited upload
and have lost a piece.`,
		Example: `  kvd recover --dry-run /var/lib/kvd /mnt/node2
  kvd recover --into /var/lib/kvd.new /var/lib/kvd /mnt/node2`,
		RunE: func(cmd *cobra.Command, dirs []string) error {
			switch {
			case len(dirs) == 0:
				return cliflags.Usagef("recover needs at least one data directory")
			case dryRun:
				into = ""
			case into == "":
				return cliflags.Usagef("recover needs --into or --dry-run")
			}
			report, err := server.Recover(cmd.Context(), dirs, into)
			if err == nil {
				printRecovery(terminal.NewWriter(cmd.OutOrStdout()), report, into)
			}
			return err
		},
	}
	cmd.Flags().StringVar(&into, "into", "", "empty directory that becomes the new node's data directory")
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "only report what would be recovered")
	return cmd
}

func printRecovery(w io.Writer, r *server.RecoveryReport, into string) {
	for _, note := range r.Notes {
		fmt.Fprintln(w, note)
	}
	fmt.Fprintln(w)
	complete := "no acknowledged write is lost"
	if len(r.LostValues) > 0 {
		complete = "all records survived"
	}
	for _, row := range []struct {
		shards  []uint32
		outcome string
	}{
		{r.Complete, complete},
		{r.Uncertain, "may have lost recent writes, because too few intact replicas survived"},
		{r.Partial, "some keys are lost, because every surviving replica is corrupt"},
		{r.Lost, "all keys are lost, because no replica survived"},
	} {
		if len(row.shards) > 0 {
			fmt.Fprintf(w, "%s: %s\n", health.FormatShards(row.shards), row.outcome)
		}
	}
	if len(r.Incomplete()) > 0 {
		fmt.Fprintln(w, "Writes that awaited upload may be lost too; kvctl cluster health will name their namespaces.")
	}
	for _, v := range r.LostValues {
		fmt.Fprintf(w, "%s: %q awaited upload, and has lost a piece\n", objecturl.Describe(v.Namespace), v.Key)
	}
	if len(r.LostValues) > 0 {
		fmt.Fprintln(w, "Recover again with the directories of the other nodes, or else run kvctl resolve URL --rollback "+
			"in these namespaces of the new cluster.")
	}
	if into == "" {
		fmt.Fprintln(w, "\nDry run: no cluster was created.")
		return
	}
	fmt.Fprintf(w, "\nCreated cluster %s. Start one node on %s and the others on empty directories.\n", r.ClusterID, into)
}
