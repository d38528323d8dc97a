package main

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// boundaryHelp ends the help of the commands that can give a URL a namespace of its own.
const boundaryHelp = `

The URLs of all grants and named namespaces must be equal or disjoint: no URL
may lie inside another. For example, once s3://b/runs is granted, a grant on
s3://b/runs/a or on s3://b is refused.

For a new URL, the command waits until the bucket has what was written under
that URL. The wait has no limit unless you give --timeout. The command fails if
the URL has open writers, or losses that nobody has acknowledged.`

func newGrant(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "grant ACCOUNT URL:PERMISSION,... ...",
		Short: "Give a Kubernetes service account access to data",
		Long: `Set the permissions of a service account on the given URLs or namespaces, and
keep the account's other grants. ACCOUNT is the account's Kubernetes namespace
and name, such as team/default. The nodes must run with --auth-kubernetes.

The permissions are read, write and admin. The word none removes a grant. Taking
a permission away interrupts the account's running requests. kvctl token ls
lists accounts among the tokens, and kvctl token revoke removes all grants of an
account.` + boundaryHelp,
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
				return s.printTokens(cmd, []admin.Token{token})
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
