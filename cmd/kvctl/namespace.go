package main

import (
	"context"
	"fmt"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client/admin"
)

func newNamespace(s *settings) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "namespace",
		Aliases: []string{"ns"},
		Short:   "Manage namespaces",
		Long: `A namespace is the unit of access control and memory isolation. Values in an immutable
namespace cannot be overwritten, so a get needs only one READ.`,
		Args: exactArgs(),
		RunE: func(*cobra.Command, []string) error { return usagef("expected a command: create, ls or rotate-keys") },
	}
	cmd.AddCommand(newNamespaceCreate(s), newNamespaceLs(s), newRotateKeys(s))
	return cmd
}

func newNamespaceCreate(s *settings) *cobra.Command {
	var spec admin.NamespaceSpec
	cmd := &cobra.Command{
		Use:   "create NAME",
		Short: "Create a namespace",
		Example: `  kvctl namespace create embeddings
  kvctl namespace create imagenet --immutable
  kvctl namespace create scratch --default-ttl 24h
  kvctl namespace create secrets --require-tls`,
		Args: exactArgs("NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			spec.Name = args[0]
			if spec.DefaultTTL < 0 {
				return usagef("--default-ttl %v: must not be negative", spec.DefaultTTL)
			}
			if spec.PlaintextReads && !spec.RequireTLS {
				return usagef("--plaintext-reads requires --require-tls")
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				ns, err := a.CreateNamespace(ctx, spec)
				if err != nil {
					return fmt.Errorf("create namespace %q: %w", spec.Name, err)
				}
				return s.printNamespaces(cmd, []admin.Namespace{ns})
			})
		},
	}
	cmd.Flags().BoolVar(&spec.Immutable, "immutable", false, "forbid overwriting existing keys")
	cmd.Flags().BoolVar(&spec.TwoSidedOnly, "two-sided-only", false, "disable one-sided READs and serve all reads over gRPC")
	cmd.Flags().DurationVar(&spec.DefaultTTL, "default-ttl", 0, "default time to live of values (default: no expiration)")
	cmd.Flags().BoolVar(&spec.RequireTLS, "require-tls", false, "reject unencrypted requests and network READs (verbs, or tcp without TLS)")
	cmd.Flags().BoolVar(&spec.PlaintextReads, "plaintext-reads", false, "exempt one-sided READs from --require-tls")
	return cmd
}

func newRotateKeys(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "rotate-keys NAME",
		Short: "Rotate a namespace's memory access keys and close its sessions",
		Long: `Re-register the namespace's memory with new access keys on every node and close its sessions.
Clients reconnect automatically. An unreachable node keeps its old keys and makes the command
fail. Requires admin permission on the namespace.`,
		Args: exactArgs("NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				nodes, err := a.RotateKeys(ctx, args[0])
				if perr := s.printRotated(cmd, nodes); err == nil {
					err = perr
				}
				return err
			})
		},
	}
}

func (s *settings) printRotated(cmd *cobra.Command, nodes []admin.RotateResult) error {
	text := func(err error) string {
		if err == nil {
			return ""
		}
		return err.Error()
	}
	if s.output == "json" {
		type row struct {
			Node     uint64 `json:"node"`
			Address  string `json:"address"`
			Rotated  bool   `json:"rotated"`
			Sessions int    `json:"sessions_closed"`
			Error    string `json:"error,omitempty"`
		}
		rows := []row{}
		for _, n := range nodes {
			rows = append(rows, row{n.NodeID, n.Address, n.Err == nil, n.Sessions, text(n.Err)})
		}
		return printJSON(cmd.OutOrStdout(), rows)
	}
	t := newTable(cmd.OutOrStdout(), "node", "address", "rotated", "sessions closed", "error")
	for _, n := range nodes {
		t.AppendRow([]any{n.NodeID, n.Address, n.Err == nil, n.Sessions, text(n.Err)})
	}
	t.Render()
	return nil
}

func newNamespaceLs(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List namespaces",
		Example: `  kvctl namespace ls -o json`,
		Args:    exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				all, err := a.Namespaces(ctx)
				if err != nil {
					return err
				}
				return s.printNamespaces(cmd, all)
			})
		},
	}
}

func (s *settings) printNamespaces(cmd *cobra.Command, all []admin.Namespace) error {
	if s.output == "json" {
		type row struct {
			ID         uint32 `json:"id"`
			Name       string `json:"name"`
			Immutable  bool   `json:"immutable"`
			OneSided   bool   `json:"one_sided"`
			DefaultTTL string `json:"default_ttl,omitempty"`
			QuotaBytes uint64 `json:"quota_bytes,omitempty"`
			RequireTLS bool   `json:"require_tls"`
			PlainReads bool   `json:"plaintext_reads"`
		}
		rows := []row{}
		for _, n := range all {
			rows = append(rows, row{n.ID, n.Name, n.Immutable, n.OneSided, ttlText(n.DefaultTTL), n.QuotaBytes, n.RequireTLS, n.PlaintextReads})
		}
		return printJSON(cmd.OutOrStdout(), rows)
	}
	t := newTable(cmd.OutOrStdout(), "name", "id", "immutable", "one-sided", "default TTL", "quota", "TLS")
	for _, n := range all {
		quota := ""
		if n.QuotaBytes > 0 {
			quota = humanize.IBytes(n.QuotaBytes)
		}
		t.AppendRow([]any{n.Name, n.ID, n.Immutable, n.OneSided, ttlText(n.DefaultTTL), quota, tlsText(n)})
	}
	t.Render()
	return nil
}

func tlsText(n admin.Namespace) string {
	switch {
	case n.RequireTLS && n.PlaintextReads:
		return "required except for READs"
	case n.RequireTLS:
		return "required"
	}
	return ""
}

func ttlText(d time.Duration) string {
	if d == 0 {
		return ""
	}
	return d.String()
}
