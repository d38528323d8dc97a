package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/base/objecturl"
)

func newApply(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "apply FILE",
		Short: "Set up namespaces and grants from a file",
		Long: `Create the namespaces in a YAML file, or - for standard input, and set the grants of Kubernetes
service accounts. The Helm chart runs this command with its values.

  namespaces:
    runs: {origin: s3://bucket/runs, writable: true, rollbackAfter: 5m}
  grants:
    team/trainer: ["runs:read,write", "s3://bucket/imagenet:read"]

No namespace is dropped, and the exit code is 4 if one exists with another origin or writable.
The optional rollbackAfter sets --rollback-after, also in an existing namespace; 0s turns it off.
If the file has "grants", all other grants of service accounts are revoked.
In a cluster with --state, the command succeeds only once the result is saved there.`,
		Example: `  kvctl apply setup.yaml`,
		Args:    exactArgs("FILE"),
		RunE: func(cmd *cobra.Command, args []string) error {
			in := cmd.InOrStdin()
			if args[0] != "-" {
				file, err := os.Open(args[0])
				if err != nil {
					return usagef("%w", err)
				}
				defer func() { _ = file.Close() }()
				in = file
			}
			want, err := readSetup(in)
			if err != nil {
				return err
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				// A wrong namespace must not delay a revocation.
				if err := errors.Join(want.createNamespaces(ctx, a), want.setGrants(ctx, a)); err != nil {
					return err
				}
				// What already matched may come from an earlier run that failed to save it.
				if _, err := a.UpdateNamespace(ctx, defaultNamespace, admin.NamespaceUpdate{}); err != nil {
					return fmt.Errorf("confirm that the cluster's state is saved: %w", err)
				}
				return s.printResult(cmd, map[string]any{"applied": true}, "the cluster matches the file")
			})
		},
	}
}

// A setup is the contents of the file of kvctl apply.
type setup struct {
	namespaces []namespaceSetup
	grants     map[string][]admin.Grant // by service account; nil leaves all grants as they are
}

// A namespaceSetup is one namespace in the file of kvctl apply.
type namespaceSetup struct {
	Name     string `yaml:"-"`
	Origin   string
	Writable bool
	// RollbackAfter is nil if the file leaves the setting as it is.
	RollbackAfter *time.Duration `yaml:"rollbackAfter"`
}

func readSetup(in io.Reader) (setup, error) {
	var file struct {
		Namespaces map[string]namespaceSetup
		Grants     yaml.Node // unlike a map, it tells an empty "grants:" from none
	}
	decoder := yaml.NewDecoder(in)
	decoder.KnownFields(true)
	if err := decoder.Decode(&file); err != nil {
		return setup{}, usagef("read the namespaces and grants: %w", err)
	}
	var s setup
	for _, name := range slices.Sorted(maps.Keys(file.Namespaces)) {
		ns := file.Namespaces[name]
		ns.Name = name
		if ns.Origin != "" {
			url, err := objecturl.ParseDir(ns.Origin)
			if err != nil {
				return setup{}, usagef("the origin of namespace %s: %w", name, err)
			}
			ns.Origin = url
		}
		s.namespaces = append(s.namespaces, ns)
	}
	if file.Grants.IsZero() {
		return s, nil
	}
	var byAccount map[string][]string
	if err := file.Grants.Decode(&byAccount); err != nil {
		return setup{}, usagef("read the grants: %w", err)
	}
	s.grants = map[string][]admin.Grant{}
	for account, texts := range byAccount {
		for _, text := range texts {
			grant, err := parseGrant(text)
			if err != nil {
				return setup{}, err
			}
			if hasGrantOn(s.grants[account], grant.Namespace) {
				return setup{}, usagef("%s has two grants on %s; write one, as in %[2]s:read,write", account, grant.Namespace)
			}
			s.grants[account] = append(s.grants[account], grant)
		}
	}
	return s, nil
}

func hasGrantOn(grants []admin.Grant, namespace string) bool {
	return slices.ContainsFunc(grants, func(g admin.Grant) bool { return g.Namespace == namespace })
}

func (s setup) createNamespaces(ctx context.Context, a *admin.Client) error {
	existing, err := a.Namespaces(ctx)
	if err != nil {
		return err
	}
	for _, want := range s.namespaces {
		if err := want.apply(ctx, a, existing); err != nil {
			return err
		}
	}
	return nil
}

// apply creates the namespace unless it is among the existing ones, and sets what can be changed.
func (want namespaceSetup) apply(ctx context.Context, a *admin.Client, existing []admin.Namespace) (err error) {
	var have admin.Namespace
	if i := slices.IndexFunc(existing, func(ns admin.Namespace) bool { return ns.Name == want.Name }); i >= 0 {
		have = existing[i]
		if have.Origin != want.Origin || have.Writable != want.Writable {
			return fmt.Errorf("%w: namespace %s has origin %q and writable %t, which cannot change; "+
				"choose another name, or drop it with kvctl namespace drop",
				kvd.ErrConflict, have.Name, have.Origin, have.Writable)
		}
	} else {
		have, err = a.CreateNamespace(ctx, admin.NamespaceSpec{Name: want.Name, Origin: want.Origin, Writable: want.Writable})
	}
	if err != nil || want.RollbackAfter == nil || *want.RollbackAfter == have.RollbackAfter {
		return err
	}
	_, err = a.UpdateNamespace(ctx, want.Name, admin.NamespaceUpdate{RollbackAfter: want.RollbackAfter})
	return err
}

func (s setup) setGrants(ctx context.Context, a *admin.Client) error {
	tokens, err := a.Tokens(ctx)
	if err != nil {
		return err
	}
	changes := s.grantChanges(tokens)
	// A mistake in one account must not delay the revocations of the others.
	var errs []error
	for _, account := range slices.Sorted(maps.Keys(changes)) {
		if _, err := a.GrantAccount(ctx, account, changes[account]...); err != nil {
			errs = append(errs, fmt.Errorf("set the grants of %s: %w", account, err))
		}
	}
	return errors.Join(errs...)
}

// grantChanges returns what to pass to GrantAccount for each service account, given the cluster's tokens.
func (s setup) grantChanges(tokens []admin.Token) map[string][]admin.Grant {
	if s.grants == nil {
		return nil
	}
	changes := maps.Clone(s.grants)
	for _, token := range tokens {
		isAccount := strings.Contains(token.Name, "/")
		for _, g := range token.Grants {
			if isAccount && !hasGrantOn(s.grants[token.Name], g.Namespace) {
				changes[token.Name] = append(changes[token.Name], admin.Grant{Namespace: g.Namespace})
			}
		}
	}
	return changes
}
