package main

import (
	"cmp"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/cmd/internal/yamlfile"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// These are the limits of a cluster. A file beyond them is refused before it has been applied in part.
const (
	maxSetupNamespaces = 1024
	maxSetupAccounts   = 4096
	maxAccountGrants   = 256
)

// A setup is the contents of the file of kvctl apply.
type setup struct {
	namespaces []namespaceSetup
	grants     map[string][]admin.Grant // by service account; nil leaves all grants as they are
}

// A namespaceSetup is one namespace in the file of kvctl apply.
type namespaceSetup struct {
	Name     string
	Origin   string
	Writable bool
	// RollbackAfter is nil if the file leaves the setting as it is.
	RollbackAfter *time.Duration
}

// readSetup reads the file of kvctl apply. The name is for errors.
func readSetup(name string, in io.Reader) (setup, error) {
	s, err := decodeSetup(name, in)
	if err != nil {
		return setup{}, usagef("%w", err)
	}
	return s, s.checkNesting()
}

func decodeSetup(name string, in io.Reader) (s setup, err error) {
	file, err := yamlfile.Read(name, in)
	if err != nil {
		return setup{}, err
	}
	if file.IsNull() {
		return setup{}, file.Errorf("the file is empty; expected namespaces or grants")
	}
	fields, err := file.Fields("the file")
	if err != nil {
		return setup{}, err
	}
	for _, f := range fields {
		switch f.Name {
		case "namespaces":
			s.namespaces, err = decodeNamespaces(f.Value)
		case "grants":
			s.grants, err = decodeGrants(f.Value)
		default:
			err = f.Key.Errorf("unknown field %s; expected namespaces or grants", parse.Quote(f.Name))
		}
		if err != nil {
			return setup{}, err
		}
	}
	return s, nil
}

// decodeNamespaces returns the namespaces, sorted by name.
func decodeNamespaces(v yamlfile.Value) ([]namespaceSetup, error) {
	fields, err := v.Fields("namespaces")
	if err != nil {
		return nil, err
	}
	if len(fields) > maxSetupNamespaces {
		return nil, v.Errorf("there are %d namespaces, but the limit is %d", len(fields), maxSetupNamespaces)
	}
	var namespaces []namespaceSetup
	for _, f := range fields {
		ns, err := decodeNamespace(f)
		if err != nil {
			return nil, err
		}
		namespaces = append(namespaces, ns)
	}
	slices.SortFunc(namespaces, func(a, b namespaceSetup) int { return cmp.Compare(a.Name, b.Name) })
	return namespaces, nil
}

func decodeNamespace(namespace yamlfile.Field) (namespaceSetup, error) {
	ns := namespaceSetup{Name: namespace.Name}
	fields, err := namespace.Value.Fields("namespace " + parse.Quote(ns.Name))
	if err != nil {
		return ns, err
	}
	for _, f := range fields {
		switch {
		case !slices.Contains([]string{"origin", "writable", "rollbackAfter"}, f.Name):
			err = f.Key.Errorf("unknown field %s; expected origin, writable or rollbackAfter", parse.Quote(f.Name))
		case f.Value.IsNull():
		case f.Name == "origin":
			ns.Origin, err = decodeOrigin(f.Value)
		case f.Name == "writable":
			ns.Writable, err = yamlfile.Parse(f, parse.Bool)
		default:
			ns.RollbackAfter = new(time.Duration)
			*ns.RollbackAfter, err = yamlfile.Parse(f, parse.Duration)
		}
		if err != nil {
			return ns, err
		}
	}
	return ns, nil
}

// decodeOrigin does not use yamlfile.Parse, whose error would show a secret in the URL.
func decodeOrigin(v yamlfile.Value) (string, error) {
	text, err := v.Text("origin")
	if err != nil || text == "" {
		return "", err
	}
	url, err := objecturl.ParseDir(text)
	if err != nil {
		return "", v.Errorf("origin: %w", err)
	}
	return url, nil
}

// decodeGrants never returns a nil map without an error, because an empty "grants:" revokes all grants.
func decodeGrants(v yamlfile.Value) (map[string][]admin.Grant, error) {
	accounts, err := v.Fields("grants")
	if err != nil {
		return nil, err
	}
	if len(accounts) > maxSetupAccounts {
		return nil, v.Errorf("there are %d accounts, but the limit is %d", len(accounts), maxSetupAccounts)
	}
	grants := map[string][]admin.Grant{}
	for _, account := range accounts {
		name := parse.Quote(account.Name)
		items, err := account.Value.List("the grants of " + name)
		if err != nil {
			return nil, err
		}
		if len(items) > maxAccountGrants {
			return nil, account.Key.Errorf("%s has %d grants, but the limit is %d", name, len(items), maxAccountGrants)
		}
		for _, item := range items {
			text, err := item.Text("a grant of " + name)
			if err != nil {
				return nil, err
			}
			grant, err := parseGrant(text)
			if err != nil {
				return nil, item.Errorf("%w", err)
			}
			if hasGrantOn(grants[account.Name], grant.Namespace) {
				return nil, item.Errorf("%s has two grants on %s; write one, as in %[2]s:read,write", name, grant.Namespace)
			}
			grants[account.Name] = append(grants[account.Name], grant)
		}
	}
	return grants, nil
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
