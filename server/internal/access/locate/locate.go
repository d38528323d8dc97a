package locate

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/singleflight"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// createTimeout limits the creation of a namespace, which continues even if the client stops
	// waiting.
	createTimeout = 20 * time.Second
	// linkTimeout is how long a file system that hangs can keep a client from cached data.
	linkTimeout = time.Second
)

// A Location names the namespace that has the objects under a URL, and the prefix of their keys
// there.
type Location struct {
	Namespace string
	Prefix    string // empty or ends in a slash
	// Nested has the URLs inside the namespace's origin at which Find may begin to give the caller another
	// namespace. A client that reads many URLs can share a session among those that none of these separates.
	Nested []string
}

// Namespaces lists the cluster's namespaces. meta.Client implements it.
type Namespaces interface {
	// ConfirmedList returns all namespaces in order of creation, and whether a quorum has confirmed them.
	ConfirmedList(context.Context) ([]*kvdv1.NamespaceInfo, bool)
}

// Grants lists the URLs in the cluster's grants. meta.Tokens implements it.
type Grants interface {
	GrantedURLs(meta.Right) []string
}

// State protects the cluster's saved state. state.Service implements it.
type State interface {
	// CheckOrigin returns an error if a namespace would overlap the state.
	CheckOrigin(*kvdv1.NamespaceInfo) error
}

// A Creator creates namespaces on behalf of the principal in the context. grpcapi.Server implements it.
type Creator interface {
	// CreateNamespace creates the namespace at root for a client that opens url, and accesses nothing above that.
	CreateNamespace(ctx context.Context, root, url string, writable bool) error
}

// A Finder resolves URLs to namespaces. It is safe for concurrent use. Its errors are gRPC status
// errors.
type Finder struct {
	Stores     []origin.Store
	Namespaces Namespaces
	Grants     Grants
	State      State
	Creator    Creator

	creating  singleflight.Group // merges concurrent creations of a namespace, by URL
	resolving singleflight.Group // merges concurrent resolutions of symbolic links, by URL
}

// Find returns the namespace and key prefix under which the objects at a URL are served, and creates
// that namespace if necessary. If writable is set, the caller must be able to write there. Errors reveal
// nothing about the namespaces that the caller may not use.
func (f *Finder) Find(ctx context.Context, rawURL string, writable bool) (Location, error) {
	if len(rawURL) > meta.MaxURLBytes {
		return Location{}, rpcerr.Invalid("the URL is %d bytes long; the limit is %d", len(rawURL), meta.MaxURLBytes)
	}
	url, err := objecturl.ParseDir(rawURL)
	if err != nil {
		return Location{}, rpcerr.Invalid("%v", err)
	}
	if err := origin.CheckInStores(f.Stores, url); err != nil {
		return Location{}, rpcerr.Invalid("%v", err)
	}
	all, confirmed := f.Namespaces.ConfirmedList(ctx)
	r := request{caller: auth.FromContext(ctx), writable: writable, all: all}
	url, err = f.resolveLinks(ctx, r, url)
	if err != nil {
		return Location{}, err
	}
	root := f.root(ctx, r, url)
	if root == "" {
		return Location{}, r.errNoGrant(url)
	}
	// A reader is better served by a wider namespace than by waiting for a quorum to create its own.
	ns := r.choose(url, root)
	if ns.GetOrigin() == root || (ns != nil && !confirmed && !writable) {
		return f.location(r, ns.GetName(), ns.GetOrigin(), url), nil
	}
	return f.create(ctx, r, root, url)
}

// location returns the location of url in the namespace whose origin is root.
func (f *Finder) location(r request, namespace, root, url string) Location {
	var nested []string
	for _, dir := range f.decisiveURLs(r) {
		if dir != root && strings.HasPrefix(dir, root) {
			nested = append(nested, dir)
		}
	}
	slices.Sort(nested)
	return Location{Namespace: namespace, Prefix: url[len(root):], Nested: slices.Compact(nested)}
}

// decisiveURLs returns the URLs of the grants, namespaces and owned directories that can decide the root of one
// of the caller's URLs.
func (f *Finder) decisiveURLs(r request) (urls []string) {
	for _, granted := range f.Grants.GrantedURLs(meta.RightRead | meta.RightWrite) {
		if r.caller.IsOperator() || r.grantedURL(granted) == granted {
			urls = append(urls, granted)
		}
	}
	var candidates []*kvdv1.NamespaceInfo
	for _, ns := range r.all {
		if r.suits(ns, ns.GetOrigin()) {
			candidates = append(candidates, ns)
			urls = append(urls, ns.GetOrigin())
		}
	}
	// An owner takes precedence only over the narrower roots inside its origin.
	isRoot := map[string]bool{}
	for _, url := range urls {
		isRoot[url] = true
	}
	for _, ns := range candidates {
		isNarrowerRoot := func(dir string) bool { return dir != "" && isRoot[ns.GetOrigin()+dir] }
		for dir := range ns.GetOwnership().GetPrefixes() {
			if slices.ContainsFunc(dirset.Ancestors(dir), isNarrowerRoot) {
				urls = append(urls, ns.GetOrigin()+dir)
			}
		}
	}
	return urls
}

// A request says who looks for a namespace, what for, and among which.
type request struct {
	caller   auth.Principal
	writable bool
	all      []*kvdv1.NamespaceInfo
}

// mayUse reports whether the caller has the rights that it needs in ns. Checking the right to write at once
// keeps a job from failing only at its first checkpoint.
func (r request) mayUse(ns *kvdv1.NamespaceInfo) bool {
	if r.writable {
		return r.caller.MayWriteBack(ns)
	}
	return r.caller.Allows(meta.RightRead|meta.RightWrite, ns)
}

// grantedURL returns the widest URL at which the caller's grants give it all the rights that they give it at url,
// or "" if those are too few.
func (r request) grantedURL(url string) string {
	toWrite := r.caller.Token.GrantedURL(meta.RightWrite, url)
	if r.writable && toWrite == "" {
		return ""
	}
	return narrower(toWrite, r.caller.Token.GrantedURL(meta.RightRead, url))
}

// root returns the origin of the namespace that serves url, which may not exist yet, or "" if the caller has no
// right to any. A tenant never chooses where a namespace begins. It could otherwise use up the cluster's
// namespaces, or begin one at a directory that it then replaces with a link to another tenant's.
func (f *Finder) root(ctx context.Context, r request, url string) string {
	granted := r.grantedURL(url)
	if r.caller.IsOperator() {
		granted = f.narrowestGrant(url)
	} else if granted == "" {
		return r.choose(url, "").GetOrigin()
	}
	root := granted
	if !f.canBeginAt(granted) {
		root = narrower(granted, f.defaultRoot(ctx, url))
	}
	ns := r.choose(url, root)
	if ns != nil && (ns == r.owner(url) || len(ns.GetOrigin()) >= len(root) || (granted == "" && isConfigured(ns))) {
		return ns.GetOrigin()
	}
	return root
}

func (f *Finder) narrowestGrant(url string) (narrowest string) {
	for _, granted := range f.Grants.GrantedURLs(meta.RightRead | meta.RightWrite) {
		if strings.HasPrefix(url, granted) {
			narrowest = narrower(narrowest, granted)
		}
	}
	return narrowest
}

// canBeginAt reports whether a URL lies within one bucket and store, and apart from the cluster's state.
func (f *Finder) canBeginAt(url string) bool {
	return url != "" && !strings.HasSuffix(url, "://") && origin.CheckInStores(f.Stores, url) == nil &&
		f.State.CheckOrigin(&kvdv1.NamespaceInfo{Origin: url}) == nil
}

// defaultRoot returns the widest URL at which a namespace for url can begin: its bucket or store, or, if that has
// the cluster's state, the widest directory in it that does not.
func (f *Finder) defaultRoot(ctx context.Context, url string) string {
	top := origin.Root(ctx, f.Stores, url)
	for _, dir := range dirset.Ancestors(url[len(top):]) {
		if f.canBeginAt(top + dir) {
			return top + dir
		}
	}
	return url // its creation reports the overlap
}

// narrower returns the narrower of two URLs of which one contains the other. Either may be empty.
func narrower(a, b string) string { return max(a, b) }

// choose returns the existing namespace that suits url best, or nil. own is the root that the caller's rights
// give to url, if any.
func (r request) choose(url, own string) *kvdv1.NamespaceInfo {
	if owner := r.owner(url); owner != nil {
		return owner
	}
	var best *kvdv1.NamespaceInfo
	for _, ns := range r.all {
		isTenant := own != "" && !r.caller.IsOperator()
		servesOtherGrant := isTenant && ns.GetOrigin() != own && !isConfigured(ns)
		if r.suits(ns, url) && !servesOtherGrant && len(ns.GetOrigin()) > len(best.GetOrigin()) {
			best = ns
		}
	}
	return best
}

// owner returns the namespace through which url is written, or nil if there is none that suits the caller. Failing
// that, a writer gets the widest that owns a part of url, since its changes must follow those that are made there.
func (r request) owner(url string) (widest *kvdv1.NamespaceInfo) {
	for _, ns := range r.all {
		switch {
		case !r.suits(ns, url):
		case meta.OwnsURL(ns, url):
			return ns
		case !r.writable || !meta.OwnsAny(ns, url[len(ns.GetOrigin()):]):
		case widest == nil || len(ns.GetOrigin()) < len(widest.GetOrigin()):
			widest = ns
		}
	}
	return widest
}

// suits reports whether ns contains url, and leaves the caller all the rights that it has there.
func (r request) suits(ns *kvdv1.NamespaceInfo, url string) bool {
	keeps := func(right meta.Right) bool {
		return r.caller.Allows(right, ns) || r.caller.Token.GrantedURL(right, url) == ""
	}
	return contains(ns, url) && r.mayUse(ns) && keeps(meta.RightRead) && keeps(meta.RightWrite)
}

// isConfigured reports whether ns has a name or a setting that only an operator's creation gives.
func isConfigured(ns *kvdv1.NamespaceInfo) bool {
	return !meta.IsUnnamed(ns) || ns.GetWritable() || ns.GetRequireTls() || !ns.GetOneSided()
}

func (r request) errNoGrant(url string) error {
	verb, rights := "read", "read"
	if r.writable {
		verb, rights = "write to", "read,write"
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED,
		"%v may not %s %s; ask an operator for the grant %[3]s:%s", r.caller, verb, url, rights)
}

func contains(ns *kvdv1.NamespaceInfo, url string) bool {
	return ns.GetOrigin() != "" && strings.HasPrefix(url, ns.GetOrigin())
}

// resolveLinks returns the target of url's symbolic links, so that all paths to a directory mean the same. It
// returns url if the caller has no right to the target, or if a grant or a namespace has chosen that spelling.
func (f *Finder) resolveLinks(ctx context.Context, r request, url string) (string, error) {
	root := f.root(ctx, r, url)
	var timeout <-chan time.Time
	if !r.writable && r.choose(url, root) != nil {
		timeout = time.After(linkTimeout)
	}
	var target string
	select {
	case result := <-f.resolving.DoChan(url, func() (any, error) { return origin.FollowLinks(f.Stores, url), nil }):
		target = result.Val.(string)
	case <-timeout:
		return url, nil
	case <-ctx.Done():
		return "", ctx.Err()
	}
	isChosen := !strings.HasPrefix(target, root) && root != f.defaultRoot(ctx, url)
	if target == url || isChosen || f.root(ctx, r, target) == "" {
		return url, nil
	}
	return target, nil
}

// create creates the namespace whose origin is root, unless another client has just done so, and returns the
// location of url in it.
func (f *Finder) create(ctx context.Context, r request, root, url string) (Location, error) {
	// A creation checks the URL with its requester's credentials, so others cannot share its outcome.
	key := fmt.Sprintln(root, url, r.writable, origin.RequesterOf(ctx).ID())
	result := f.creating.DoChan(key, func() (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), createTimeout)
		defer cancel()
		return nil, f.Creator.CreateNamespace(ctx, root, url, r.writable)
	})
	var err error
	select {
	case done := <-result:
		err = done.Err
	case <-ctx.Done():
		return Location{}, ctx.Err()
	}
	if err == nil {
		return f.location(r, root, root, url), nil
	}
	all, _ := f.Namespaces.ConfirmedList(ctx)
	for _, ns := range all {
		if ns.GetOrigin() == root {
			return f.location(r, ns.GetName(), root, url), nil
		}
	}
	return Location{}, err
}
