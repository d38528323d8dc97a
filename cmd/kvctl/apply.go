package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func newApply(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "apply FILE",
		Short: "Set up namespaces and grants from a file",
		Long: `Create the namespaces that a YAML file lists, and set the grants of Kubernetes
service accounts. If FILE is -, read standard input. The Helm chart runs this
command with its values.

  namespaces:
    runs: {origin: s3://bucket/runs, writable: true, rollbackAfter: 5m}
  grants:
    team/trainer: ["runs:read,write", "s3://bucket/imagenet:read"]

The command never drops a namespace. The exit code is 4 if a listed namespace
already exists with a different "origin" or "writable". The optional
"rollbackAfter" sets --rollback-after, also in an existing namespace, and the
value 0s turns automatic rollback off.

If the file has "grants", all other grants of service accounts are revoked. For
example, the file above revokes every grant of team/other. An account keeps an
old grant only if the cluster refuses the new grant that replaces it, such as a
grant on a directory inside the old one. The old grant then keeps only the
rights of the refused grant. If one of the file's URLs lies inside another,
nothing changes.

In a cluster with --state, the command succeeds only once the result is saved in
the state's bucket.` + boundaryHelp,
		Example: `  kvctl apply setup.yaml`,
		Args:    exactArgs("FILE"),
		RunE: func(cmd *cobra.Command, args []string) error {
			in, err := openInput(cmd, args[0])
			if err != nil {
				return err
			}
			defer func() { _ = in.Close() }()
			name := args[0]
			if name == "-" {
				name = "standard input"
			}
			want, err := readSetup(name, in)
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

// restoreTimeout limits the time for restoring old grants, which goes on after the command was interrupted.
const restoreTimeout = time.Minute

// apply makes the cluster match s. The cluster judges each request by itself, so an old grant can be in the way of
// a new one. Revoking all old grants first would interrupt jobs needlessly, so there are five steps:
//
//  1. Revoke the rights that nothing in the file replaces. This never waits, and is never refused.
//  2. Create the namespaces, and make each replacement with one request, which leaves no gap.
//  3. If replacements are in each other's way, revoke their old grants and try again. For example, of two
//     accounts with grants on runs/, neither can move to a directory inside it while the other has its old grant.
//  4. Create the namespaces that old grants were in the way of.
//  5. If anything has still failed, give the affected accounts their old grants back.
func (s setup) apply(ctx context.Context, a setupClient) error {
	if s.grants == nil {
		return s.createNamespaces(ctx, a)
	}
	existing, err := a.Namespaces(ctx)
	if err != nil {
		return err
	}
	have, err := accountGrants(ctx, a)
	if err != nil {
		return err
	}
	o := s.origins(existing)
	kept, reduceErr := s.reduceGrants(ctx, a, have, o)
	all := s.replacements(kept, o)

	createErr := s.createNamespaces(ctx, a)
	refused, exchangeErr := exchange(ctx, a, all)
	if obstacles := obstaclesAmong(refused, existing, o); len(obstacles) > 0 && ctx.Err() == nil {
		refused, exchangeErr = revokeAndExchange(ctx, a, obstacles, refused)
	}
	if createErr != nil && ctx.Err() == nil {
		createErr = s.withoutNamespacesNesting(refused, o).createNamespaces(ctx, a)
	}
	if createErr == nil && exchangeErr == nil {
		return reduceErr
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), restoreTimeout)
	defer cancel()
	return errors.Join(reduceErr, createErr, exchangeErr, s.restoreGrants(ctx, a, all, o))
}

// withoutNamespacesNesting returns s without the namespaces that would be in the way of restoring the old grants
// of the refused replacements. Unlike a new grant, a new namespace is never taken back.
func (s setup) withoutNamespacesNesting(refused []*replacement, o origins) setup {
	s.namespaces = slices.DeleteFunc(slices.Clone(s.namespaces), func(ns namespaceSetup) bool {
		onOrigin := []admin.Grant{{Namespace: ns.Origin}}
		return slices.ContainsFunc(refused, func(r *replacement) bool { return o.nests(r.obsolete(), onOrigin) })
	})
	return s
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

// nests reports whether a grant in old is on a URL that lies inside or around the data of a grant in wanted.
// The cluster does not accept both at once.
func (o origins) nests(old, wanted []admin.Grant) bool {
	for _, g := range old {
		for _, w := range wanted {
			url := cmp.Or(o[w.Namespace], w.Namespace)
			if objecturl.Is(g.Namespace) && objecturl.Is(url) && g.Namespace != url && o.overlap(g.Namespace, url) {
				return true
			}
		}
	}
	return false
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

// reduceGrants leaves each grant only those rights that the file gives its account on overlapping data. It returns
// the grants that should remain, even after an error.
func (s setup) reduceGrants(
	ctx context.Context, a setupClient, have map[string][]admin.Grant, o origins,
) (map[string][]admin.Grant, error) {
	kept := map[string][]admin.Grant{}
	var errs []error
	for _, account := range slices.Sorted(maps.Keys(have)) {
		for _, old := range have[account] {
			if g := reduceGrant(old, s.grants[account], o); g.Read || g.Write || g.Admin {
				kept[account] = append(kept[account], g)
			}
		}
		errs = append(errs, setGrants(ctx, a, account, grantChanges(have[account], kept[account])...))
	}
	return kept, errors.Join(errs...)
}

// reduceGrant returns old without the rights that no overlapping grant in wanted has. Admin includes the others.
func reduceGrant(old admin.Grant, wanted []admin.Grant, o origins) admin.Grant {
	kept := admin.Grant{Namespace: old.Namespace}
	for _, g := range wanted {
		if !o.overlap(old.Namespace, g.Namespace) {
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

// A replacement is a set of an account's grants, and the grants in the file that cover some of the same data.
// It succeeds or fails as a whole, and independently of the account's other grants.
type replacement struct {
	account     string
	old, wanted []admin.Grant
}

// obsolete returns the old grants on the URLs and names that the file does not give the account.
func (r *replacement) obsolete() []admin.Grant {
	return slices.DeleteFunc(slices.Clone(r.old), func(g admin.Grant) bool { return hasGrantOn(r.wanted, g.Namespace) })
}

// replacements divides the file's grants into replacements. Each grant in have must overlap one of them.
func (s setup) replacements(have map[string][]admin.Grant, o origins) (all []*replacement) {
	for _, account := range slices.Sorted(maps.Keys(s.grants)) {
		var own []*replacement
		for _, g := range s.grants[account] {
			own = append(own, &replacement{account: account, wanted: []admin.Grant{g}})
		}
		// Each old grant joins all the replacements that it overlaps into one.
		for _, old := range have[account] {
			overlaps := func(g admin.Grant) bool { return o.overlap(old.Namespace, g.Namespace) }
			joined := &replacement{account: account, old: []admin.Grant{old}}
			var others []*replacement
			for _, r := range own {
				if slices.ContainsFunc(r.wanted, overlaps) {
					joined.old = append(joined.old, r.old...)
					joined.wanted = append(joined.wanted, r.wanted...)
				} else {
					others = append(others, r)
				}
			}
			own = slices.Concat(others, []*replacement{joined})
		}
		all = append(all, own...)
	}
	return all
}

// exchange makes the replacements, and returns those that have failed. One replacement can make room for another,
// so exchange repeats what has failed for as long as any replacement succeeds.
func exchange(ctx context.Context, a setupClient, pending []*replacement) ([]*replacement, error) {
	for {
		var errs []error
		var failed []*replacement
		for _, r := range pending {
			if err := setGrants(ctx, a, r.account, grantChanges(r.old, r.wanted)...); err != nil {
				errs = append(errs, err)
				failed = append(failed, r)
			}
		}
		if err := errors.Join(errs...); err == nil || len(failed) == len(pending) {
			return failed, err
		}
		pending = failed
	}
}

// obstaclesAmong returns the refused replacements whose old grants must be revoked to make room for another.
//
// A namespace that exists for the URL of an old grant stays in the way after the grant is revoked. Revoking that grant
// would only interrupt jobs, so its replacement is not returned.
func obstaclesAmong(refused []*replacement, existing []admin.Namespace, o origins) (obstacles []*replacement) {
	for _, r := range refused {
		obsolete := r.obsolete()
		outlastsGrant := func(ns admin.Namespace) bool { return !ns.BucketDefault && hasGrantOn(obsolete, ns.Origin) }
		isBlocked := func(other *replacement) bool { return other != r && o.nests(obsolete, other.wanted) }
		if slices.ContainsFunc(refused, isBlocked) && !slices.ContainsFunc(existing, outlastsGrant) {
			obstacles = append(obstacles, r)
		}
	}
	return obstacles
}

// revokeAndExchange revokes the obsolete grants of the obstacles, and then calls exchange for the refused replacements.
func revokeAndExchange(ctx context.Context, a setupClient, obstacles, refused []*replacement) ([]*replacement, error) {
	for _, r := range obstacles {
		if err := setGrants(ctx, a, r.account, grantChanges(r.obsolete(), nil)...); err != nil {
			return refused, err
		}
	}
	return exchange(ctx, a, refused)
}

// restoreGrants gives the accounts their old grants back where a replacement has failed. It returns an error that
// says which grants they keep, and which could not be restored. A request that has timed out may have taken effect,
// so restoreGrants relies on the cluster's state, and not on the earlier responses.
func (s setup) restoreGrants(ctx context.Context, a setupClient, all []*replacement, o origins) error {
	have, grantsErr := accountGrants(ctx, a)
	existing, namespacesErr := a.Namespaces(ctx)
	if err := cmp.Or(grantsErr, namespacesErr); err != nil {
		return fmt.Errorf("check that no account has lost its grants: %w; see kvctl token ls", err)
	}
	undone := s.replacementsToUndo(all, have, existing, o)

	// All new grants go first, because one account's new grant can be in the way of another's old grant.
	var errs []error
	for _, r := range undone {
		var revocations []admin.Grant
		for _, g := range have[r.account] {
			if hasGrantOn(r.wanted, g.Namespace) && !hasGrantOn(r.old, g.Namespace) {
				revocations = append(revocations, admin.Grant{Namespace: g.Namespace})
			}
		}
		errs = append(errs, setGrants(ctx, a, r.account, revocations...))
	}
	for _, r := range undone {
		for _, g := range r.obsolete() {
			var err error
			if !slices.Contains(have[r.account], g) {
				_, err = a.GrantAccount(ctx, r.account, g)
			}
			if err != nil {
				err = fmt.Errorf("restore the grant of %s on %s: %w", r.account, g.Namespace, err)
			} else {
				err = fmt.Errorf("%s keeps its grant on %s, because the replacement has failed", r.account, g.Namespace)
			}
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// replacementsToUndo returns the replacements that have failed and have an old grant to restore, and those whose new
// grants would be in the way of a restored one.
func (s setup) replacementsToUndo(
	all []*replacement, have map[string][]admin.Grant, existing []admin.Namespace, o origins,
) (undone []*replacement) {
	// A grant on a name is useless until the file's namespace of that name has been created.
	missing := map[string]bool{}
	for _, ns := range s.namespaces {
		missing[ns.Name] = true
	}
	for _, ns := range existing {
		delete(missing, ns.Name)
	}
	for _, r := range all {
		hasFailed := func(g admin.Grant) bool { return !slices.Contains(have[r.account], g) || missing[g.Namespace] }
		if len(r.obsolete()) > 0 && slices.ContainsFunc(r.wanted, hasFailed) {
			undone = append(undone, r)
		}
	}
	for i := 0; i < len(undone); i++ {
		for _, r := range all {
			if !slices.Contains(undone, r) && o.nests(undone[i].obsolete(), r.wanted) {
				undone = append(undone, r)
			}
		}
	}
	return undone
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
