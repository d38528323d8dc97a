package meta

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/shellword"
)

// # Boundaries
//
// A client can read all the memory of its namespace, so a namespace must begin wherever someone's rights do. A
// boundary is such a URL: that of a grant, or the origin of a namespace that an operator has created. The namespace
// of a grant is created when a client first needs it. From then on its origin is a boundary too, which therefore
// outlasts the grant until the namespace is dropped.
//
// A URL outside all boundaries is served by the default namespace of its bucket. That is not a boundary, and may
// have boundaries inside it. The directories that it must leave to other namespaces are excluded from it.
//
// The state machine refuses any token or namespace that would break one of these invariants:
//
//  1. Any two boundaries are equal or disjoint, so all callers find the same namespace for a URL.
//  2. A namespace owns no key in a directory that is excluded from it, so all changes of an object are in one
//     upload queue. Package ownership has the protocol by which it gives up a directory for a new boundary.
//
// Simpler rules were rejected. If a URL above a boundary were refused, one grant would end every
// listing and flush of the bucket. If a writer could go on above a new boundary, its open files
// would fail. If a boundary ended with its last grant, a revocation would wait for uploads.

// A boundary is a URL, and the token or the namespace that makes it one.
type boundary struct {
	url       string
	token     *kvdv1.TokenInfo
	namespace *kvdv1.NamespaceInfo
}

func (b boundary) String() string {
	switch {
	case b.token != nil:
		return fmt.Sprintf("the grant of %s on %s", b.token.GetName(), b.url)
	case IsUnnamed(b.namespace):
		return "the namespace " + b.url
	}
	return fmt.Sprintf("the origin %s of namespace %s", b.url, PreferredName(b.namespace))
}

// removal tells an operator how to end the boundary.
func (b boundary) removal() string {
	if b.token != nil {
		return "revoke the grants on " + b.url + ", and drop its namespace if it has one"
	}
	name := PreferredName(b.namespace)
	return fmt.Sprintf("run kvctl flush %s and kvctl namespace drop %s", shellword.Quote(b.url), shellword.Quote(name))
}

// Boundaries is an immutable view of a cluster's boundaries and namespaces.
type Boundaries struct {
	namespaces []*kvdv1.NamespaceInfo
	tokens     []*kvdv1.TokenInfo
	sorted     []boundary // by URL, with one entry for each
}

// NewBoundaries returns the boundaries that namespaces and tokens make. It keeps both slices.
func NewBoundaries(namespaces []*kvdv1.NamespaceInfo, tokens []*kvdv1.TokenInfo) Boundaries {
	all := make([]boundary, 0, len(namespaces))
	for _, token := range tokens {
		for _, g := range token.GetGrants() {
			if isURL(g.GetNamespace()) {
				all = append(all, boundary{url: g.GetNamespace(), token: token})
			}
		}
	}
	for _, ns := range namespaces {
		if ns.GetOrigin() != "" && !ns.GetBucketDefault() {
			all = append(all, boundary{url: ns.GetOrigin(), namespace: ns})
		}
	}
	slices.SortStableFunc(all, func(a, b boundary) int { return cmp.Compare(a.url, b.url) })
	all = slices.CompactFunc(all, func(a, b boundary) bool { return a.url == b.url })
	return Boundaries{namespaces: namespaces, tokens: tokens, sorted: all}
}

// withToken returns the boundaries after a token has been created or replaced.
func (b Boundaries) withToken(token *kvdv1.TokenInfo) Boundaries {
	isReplaced := func(other *kvdv1.TokenInfo) bool { return other.GetId() == token.GetId() }
	others := slices.DeleteFunc(slices.Clone(b.tokens), isReplaced)
	return NewBoundaries(b.namespaces, append(others, token))
}

// withNamespace returns the boundaries after a cache namespace has been created or named.
func (b Boundaries) withNamespace(ns *kvdv1.NamespaceInfo) Boundaries {
	isReplaced := func(other *kvdv1.NamespaceInfo) bool { return other.GetOrigin() == ns.GetOrigin() }
	others := slices.DeleteFunc(slices.Clone(b.namespaces), isReplaced)
	return NewBoundaries(append(others, ns), b.tokens)
}

func (b Boundaries) has(url string) bool {
	_, found := slices.BinarySearchFunc(b.sorted, url, func(x boundary, url string) int { return cmp.Compare(x.url, url) })
	return found
}

// Containing returns the boundary that contains a canonical URL, or "".
func (b Boundaries) Containing(url string) string {
	for _, x := range slices.Backward(b.sorted) {
		if strings.HasPrefix(url, x.url) {
			return x.url
		}
	}
	return ""
}

// Namespace returns the existing namespace that comes first among those that contain a canonical URL, or nil.
func (b Boundaries) Namespace(url string) (first *kvdv1.NamespaceInfo) {
	for _, ns := range b.namespaces {
		contains := ns.GetOrigin() != "" && strings.HasPrefix(url, ns.GetOrigin())
		if contains && (first == nil || Overrides(ns, first)) {
			first = ns
		}
	}
	return first
}

// Overrides reports whether two namespaces have objects in common, and ns serves those. Only a default namespace
// is overridden: by that of a boundary, or by a narrower default, as where object stores are nested.
func Overrides(ns, other *kvdv1.NamespaceInfo) bool {
	if !other.GetBucketDefault() || ns.GetOrigin() == "" || ns.GetOrigin() == other.GetOrigin() {
		return false
	}
	if ns.GetBucketDefault() {
		return strings.HasPrefix(ns.GetOrigin(), other.GetOrigin())
	}
	return objecturl.Overlap(ns.GetOrigin(), other.GetOrigin())
}

// Excluded returns the sorted directories of ns that other namespaces serve, or will once they are created.
func (b Boundaries) Excluded(ns *kvdv1.NamespaceInfo) (dirs []string) {
	if !ns.GetBucketDefault() {
		return nil
	}
	for _, x := range b.sorted {
		if dir, isInside := strings.CutPrefix(x.url, ns.GetOrigin()); isInside && dir != "" {
			dirs = append(dirs, dir)
		}
	}
	for _, other := range b.namespaces {
		if Overrides(other, ns) {
			dir, _ := objecturl.Intersect(other.GetOrigin(), ns.GetOrigin())
			dirs = append(dirs, dir)
		}
	}
	slices.Sort(dirs)
	return slices.Compact(dirs)
}

// ExcludedDir returns the one of [Boundaries.Excluded] that contains a key, if there is one.
func (b Boundaries) ExcludedDir(ns *kvdv1.NamespaceInfo, key string) (string, bool) {
	return findAncestor(b.Excluded(ns), key)
}

// Moved reports whether a boundary has given a directory of ns to another namespace.
func (b Boundaries) Moved(ns *kvdv1.NamespaceInfo, dir string) bool {
	if b.Containing(ns.GetOrigin()+dir) == "" {
		return false
	}
	_, isExcluded := b.ExcludedDir(ns, dir)
	return isExcluded
}

// A conflict says why the boundaries cannot change as requested. One of its fields is set.
type conflict struct {
	nesting    *nesting
	unreleased []ownedDir // those that the change would exclude from their owners
}

// A nesting is a pair of boundaries of which one contains the other.
type nesting struct {
	added, other boundary
	otherExists  bool // false if the same change adds both
}

type ownedDir struct {
	namespace *kvdv1.NamespaceInfo
	dir       string
}

// checkChange returns nil if next may replace b. It looks only at what next adds, and so never refuses a revocation.
func (b Boundaries) checkChange(next Boundaries) *conflict {
	existing := b.sorted // Both lists are sorted, so one pass finds the additions.
	for _, added := range next.sorted {
		for len(existing) > 0 && existing[0].url < added.url {
			existing = existing[1:]
		}
		if len(existing) > 0 && existing[0].url == added.url {
			continue
		}
		for _, other := range next.sorted {
			if other.url != added.url && objecturl.Overlap(other.url, added.url) {
				return &conflict{nesting: &nesting{added: added, other: other, otherExists: b.has(other.url)}}
			}
		}
	}
	var unreleased []ownedDir
	for _, ns := range next.namespaces {
		if !ns.HasQueue() {
			continue
		}
		for _, dir := range next.Excluded(ns) {
			if OwnsAny(ns, dir) {
				unreleased = append(unreleased, ownedDir{namespace: ns, dir: dir})
			}
		}
	}
	if len(unreleased) == 0 {
		return nil
	}
	return &conflict{unreleased: unreleased}
}
