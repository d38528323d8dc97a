package main

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// boundaryHelp ends the help of the commands that can give a URL a namespace of its own.
const boundaryHelp = `

The URLs of all grants and named namespaces must be equal or disjoint: none may lie inside another.
For a new URL, the command waits until what was written under it is in the bucket, with no limit
unless --timeout is given. Open writers and unacknowledged losses there make it fail.`

func newGrant(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "grant ACCOUNT URL:PERMISSION,... ...",
		Short: "Give a Kubernetes service account access to data",
		Long: `Set the permissions of a service account on the given URLs or namespaces, and keep the others. ACCOUNT is
the account's Kubernetes namespace and name, such as team/default. Nodes need --auth-kubernetes.

The permissions are read, write and admin, or none to remove the grant. Taking a permission away
interrupts the account's running requests. kvctl token ls lists accounts among the tokens, and
kvctl token revoke removes all grants of one.` + boundaryHelp,
		Example: `  kvctl grant team/default s3://bucket/imagenet:read s3://bucket/runs:read,write
  kvctl grant team/default s3://bucket/runs:none`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) < 2 {
				return usagef("wrong number of arguments (%d): expected ACCOUNT URL:PERMISSION,...", len(args))
			}
			if !strings.Contains(args[0], "/") {
				return usagef("%q is not a service account such as team/default; a token's grants cannot change, "+
					"so replace it with kvctl token create", args[0])
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			var grants []admin.Grant
			for _, arg := range args[1:] {
				grant, err := parseAccountGrant(arg)
				if err != nil {
					return err
				}
				grants = append(grants, grant)
			}
			return s.withWaitingAdmin(cmd, func(ctx context.Context, a *admin.Client) error {
				token, err := a.GrantAccount(ctx, args[0], grants...)
				if err != nil {
					return err
				}
				return s.printTokens(cmd.OutOrStdout(), []admin.Token{token})
			})
		},
	}
}

func parseAccountGrant(s string) (admin.Grant, error) {
	if scope, ok := strings.CutSuffix(s, ":none"); ok {
		g, err := parseGrant(scope + ":read")
		return admin.Grant{Namespace: g.Namespace}, err
	}
	return parseGrant(s)
}
