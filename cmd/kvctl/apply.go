package main

import (
	"cmp"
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

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/admin"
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
If the file has "grants", all other grants of service accounts are revoked, even if a new one is
refused. If the file's own URLs nest, nothing changes.
In a cluster with --state, the command succeeds only once the result is saved there.` + boundaryHelp,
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
			return s.withWaitingAdmin(cmd, func(ctx context.Context, a *admin.Client) error {
				if err := want.apply(ctx, a); err != nil {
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
		return s, s.checkNesting()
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
	return s, s.checkNesting()
}

// checkNesting fails if one of the file's URLs lies inside another.
func (s setup) checkNesting() error {
	users := map[string]string{} // describes a use of each URL
	for _, account := range slices.Sorted(maps.Keys(s.grants)) {
		for _, g := range s.grants[account] {
			users[g.Namespace] = "a grant of " + account
		}
	}
	for _, ns := range s.namespaces {
		users[ns.Origin] = "namespace " + ns.Name
	}
	// In sorted order, a URL is followed by those inside it.
	outer := ""
	for _, url := range slices.Sorted(maps.Keys(users)) {
		if objecturl.Is(outer) && strings.HasPrefix(url, outer) {
			return usagef("%s (%s) lies inside %s (%s); use the same URL for both, "+
				"or replace %[3]s with %[1]s and the directories beside it", url, users[url], outer, users[outer])
		}
		outer = url
	}
	return nil
}

func hasGrantOn(grants []admin.Grant, namespace string) bool {
	return slices.ContainsFunc(grants, func(g admin.Grant) bool { return g.Namespace == namespace })
}

// setupClient is the part of admin.Client that applies a setup.
type setupClient interface {
	Namespaces(context.Context) ([]admin.Namespace, error)
	CreateNamespace(context.Context, admin.NamespaceSpec) (admin.Namespace, error)
	UpdateNamespace(context.Context, string, admin.NamespaceUpdate) (admin.Namespace, error)
	Tokens(context.Context) ([]admin.Token, error)
	GrantAccount(context.Context, string, ...admin.Grant) (admin.Token, error)
}

// apply makes the cluster match s. The cluster judges each request by itself, so an old grant can be in the way of
// a new one. Revoking all old grants first would interrupt jobs needlessly, so there are three steps:
//
//  1. Revoke the rights that nothing in the file replaces. This never waits, and is never refused.
//  2. Create the namespaces, and exchange each account's grants in one request, which leaves no gap.
//  3. If any of that has failed, revoke all that the file lacks, and add the rest one by one. Only the file's own
//     URLs, tokens and existing namespaces can then be in the way.
func (s setup) apply(ctx context.Context, a setupClient) error {
	existing, err := a.Namespaces(ctx)
	if err != nil {
		return err
	}
	if s.grants == nil {
		return s.createNamespaces(ctx, a)
	}
	reduceErr := s.reduceGrants(ctx, a, s.origins(existing).overlap)
	exchangeErr := s.exchange(ctx, a)
	if reduceErr == nil && exchangeErr == nil {
		return nil
	}
	// The revocations must happen even if the wait for uploads was cut short.
	isSame := func(a, b string) bool { return a == b }
	revokeErr := s.reduceGrants(context.WithoutCancel(ctx), a, isSame)
	if ctx.Err() != nil {
		return errors.Join(revokeErr, reduceErr, exchangeErr)
	}
	createErr := s.createNamespaces(ctx, a)
	addErr := s.addGrants(ctx, a)
	return errors.Join(revokeErr, createErr, addErr)
}

// origins maps the names of namespaces to their origins, if any.
type origins map[string]string

func (s setup) origins(existing []admin.Namespace) origins {
	o := origins{}
	for _, ns := range s.namespaces {
		o[ns.Name] = ns.Origin
	}
	for _, ns := range existing {
		o[ns.Name] = ns.Origin
	}
	return o
}

// overlap reports whether two grants, each on a URL, a name or *, can cover the same data.
func (o origins) overlap(a, b string) bool {
	a, b = cmp.Or(o[a], a), cmp.Or(o[b], b)
	if objecturl.Is(a) && objecturl.Is(b) {
		return strings.HasPrefix(a, b) || strings.HasPrefix(b, a)
	}
	return a == b || a == "*" || b == "*"
}

// accountGrants returns the grants that each service account has.
func accountGrants(ctx context.Context, a setupClient) (map[string][]admin.Grant, error) {
	tokens, err := a.Tokens(ctx)
	if err != nil {
		return nil, err
	}
	grants := map[string][]admin.Grant{}
	for _, token := range tokens {
		if strings.Contains(token.Name, "/") {
			grants[token.Name] = token.Grants
		}
	}
	return grants, nil
}

// reduceGrants leaves each grant only those rights that the file gives its account on a matching URL or name.
func (s setup) reduceGrants(ctx context.Context, a setupClient, matches func(a, b string) bool) error {
	have, err := accountGrants(ctx, a)
	if err != nil {
		return err
	}
	var errs []error
	for _, account := range slices.Sorted(maps.Keys(have)) {
		var changes []admin.Grant
		for _, old := range have[account] {
			if kept := reduceGrant(old, s.grants[account], matches); kept != old {
				changes = append(changes, kept)
			}
		}
		errs = append(errs, setGrants(ctx, a, account, changes...))
	}
	return errors.Join(errs...)
}

// reduceGrant returns old without the rights that no matching grant in wanted has. Admin includes the other rights.
func reduceGrant(old admin.Grant, wanted []admin.Grant, matches func(a, b string) bool) admin.Grant {
	kept := admin.Grant{Namespace: old.Namespace}
	for _, g := range wanted {
		if !matches(old.Namespace, g.Namespace) {
			continue
		}
		if g.Admin {
			return old
		}
		if g.Read {
			kept.Read = old.Read || old.Admin
		}
		if g.Write {
			kept.Write = old.Write || old.Admin
		}
	}
	return kept
}

// exchange creates the namespaces, and replaces the grants of each account in the file. One account's change can make
// room for another's, so it repeats what has failed for as long as any account succeeds.
func (s setup) exchange(ctx context.Context, a setupClient) error {
	have, err := accountGrants(ctx, a)
	if err != nil {
		return err
	}
	pending := slices.Sorted(maps.Keys(s.grants))
	for {
		errs := []error{s.createNamespaces(ctx, a)}
		var failed []string
		for _, account := range pending {
			if err := setGrants(ctx, a, account, grantChanges(have[account], s.grants[account])...); err != nil {
				errs = append(errs, err)
				failed = append(failed, account)
			}
		}
		if err := errors.Join(errs...); err == nil || len(failed) == len(pending) {
			return err
		}
		pending = failed
	}
}

// addGrants makes a request for each missing grant, so that a refused one does not cost an account the others.
func (s setup) addGrants(ctx context.Context, a setupClient) error {
	have, err := accountGrants(ctx, a)
	if err != nil {
		return err
	}
	var errs []error
	for _, account := range slices.Sorted(maps.Keys(s.grants)) {
		for _, g := range grantChanges(have[account], s.grants[account]) {
			errs = append(errs, setGrants(ctx, a, account, g))
		}
	}
	return errors.Join(errs...)
}

// grantChanges returns what to pass to GrantAccount to get from one list of grants to another.
func grantChanges(have, want []admin.Grant) (changes []admin.Grant) {
	for _, g := range have {
		if !hasGrantOn(want, g.Namespace) {
			changes = append(changes, admin.Grant{Namespace: g.Namespace})
		}
	}
	for _, g := range want {
		if !slices.Contains(have, g) {
			changes = append(changes, g)
		}
	}
	return changes
}

func setGrants(ctx context.Context, a setupClient, account string, changes ...admin.Grant) error {
	if len(changes) == 0 {
		return nil
	}
	if _, err := a.GrantAccount(ctx, account, changes...); err != nil {
		return fmt.Errorf("set the grants of %s: %w", account, err)
	}
	return nil
}

func (s setup) createNamespaces(ctx context.Context, a setupClient) error {
	existing, err := a.Namespaces(ctx)
	if err != nil {
		return err
	}
	var errs []error
	for _, want := range s.namespaces {
		errs = append(errs, want.apply(ctx, a, existing))
	}
	return errors.Join(errs...)
}

// apply creates the namespace unless it is among the existing ones, and sets what can be changed.
func (want namespaceSetup) apply(ctx context.Context, a setupClient, existing []admin.Namespace) (err error) {
	var have admin.Namespace
	if i := slices.IndexFunc(existing, func(ns admin.Namespace) bool { return ns.Name == want.Name }); i >= 0 {
		have = existing[i]
		if have.Origin != want.Origin || have.Writable != want.Writable {
			return fmt.Errorf("%w: namespace %s has origin %q and writable %t, which cannot change; "+
				"choose another name, or drop it with kvctl namespace drop %[2]s",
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
