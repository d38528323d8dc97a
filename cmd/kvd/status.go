package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// askTimeout limits a question to a node, which may be starting.
const askTimeout = 10 * time.Second

func newStatus() *cobra.Command {
	var endpoints []string
	var credentials cliflags.Credentials
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show your mounts, local cache and cluster",
		Long: `Show your mounts on this host, what the local cache holds, and who uses the
local cache.

If a cluster is configured, also show how many of its nodes answer, and fail
unless all of them answer. Any valid token is enough. To see who is reading from
the cluster, run kvctl status. To learn whether the cluster is healthy, an
operator runs kvctl cluster health.

Without a cluster, your mounts, Python jobs and kvctl share the local cache. The
first of these programs starts the cache, and the cache stops a minute after the
last program has ended. The cache takes its settings from the environment of the
program that starts it:

  KVD_CACHE_DIR     a directory on a local disk (default: /var/tmp)
  KVD_CACHE_SIZE    the limit on all of the cache's files (default: a quarter
                    of the volume, at most 100GiB)
  KVD_CACHE_MEMORY  the limit on memory (default: a quarter of the cgroup's or
                    the host's memory, but at least 512MiB, and at most 2GiB
                    or 128MiB per core, whichever is more)`,
		Args: cliflags.ExactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			out := terminal.NewWriter(cmd.OutOrStdout())
			hostErr := printHost(cmd.Context(), out)
			if !cliflags.NamesCluster(cmd.Flags(), &credentials) {
				return hostErr
			}
			nodes, err := askNodes(cmd.Context(), endpoints, &credentials)
			title := fmt.Sprintf("Cluster (%s)", strings.Join(endpoints, ", "))
			if err != nil {
				fmt.Fprintf(out, "%s: cannot be used\n", title)
				return errors.Join(hostErr, cliflags.WithRemedy(err, ""))
			}
			return errors.Join(hostErr, printNodes(out, title, nodes))
		},
	}
	fs := cmd.Flags()
	fs.SortFlags = false
	cliflags.EndpointsVar(fs, &endpoints, "gRPC addresses of one or more nodes, as HOST:PORT,... (KVD_ENDPOINTS)")
	cliflags.Group(fs, "Security", func() { credentials.Define(fs) })
	return cmd
}

// askNodes asks each node of a cluster for its status. It fails if none answers.
func askNodes(ctx context.Context, endpoints []string, credentials *cliflags.Credentials) ([]admin.NodeStatus, error) {
	cfg := core.Config{Config: kvd.Config{
		Endpoints:   endpoints,
		CallTimeout: askTimeout,
		Logger:      slog.New(slog.DiscardHandler),
	}}
	if err := credentials.Load(cfg.Logger); err != nil {
		return nil, cliflags.Usagef("%w", err)
	}
	credentials.Apply(&cfg)
	a, err := admin.Dial(cfg.Config)
	if err != nil {
		return nil, cliflags.Usagef("%w", err)
	}
	defer func() { _ = a.Close() }()
	return a.Status(ctx)
}

// printNodes prints how many nodes have answered as members, and why the others have not. It fails if there
// are others.
func printNodes(out io.Writer, title string, nodes []admin.NodeStatus) error {
	var problems []string
	for _, n := range nodes {
		switch {
		case n.Err != nil:
			problems = append(problems, n.Err.Error())
		case n.Status.GetClusterId() == "":
			problems = append(problems, fmt.Sprintf("node at %s has not joined a cluster yet", n.Address))
		}
	}
	fmt.Fprintf(out, "%s: %d of %d nodes answer\n", title, len(nodes)-len(problems), len(nodes))
	for _, problem := range problems {
		fmt.Fprintf(out, "  %s\n", problem)
	}
	if len(problems) > 0 {
		return errors.New("some nodes do not answer; kvctl cluster health shows whether that affects jobs")
	}
	return nil
}
