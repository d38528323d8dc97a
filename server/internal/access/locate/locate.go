package locate

import (
	"cmp"
	"context"
	"fmt"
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
}

// A Root is the origin of the namespace that serves a URL.
type Root struct {
	URL       string
	IsDefault bool // whether that is a bucket's default namespace
}

// Meta knows the cluster's namespaces and grants. meta.Client implements it.
type Meta interface {
	// LatestBoundaries also reports whether a quorum has confirmed its result.
	LatestBoundaries(context.Context) (b meta.Boundaries, confirmed bool)
}

// State protects the cluster's saved state. state.Service implements it.
type State interface {
	// CheckOrigin returns an error if a namespace would overlap the state.
	CheckOrigin(*kvdv1.NamespaceInfo) error
}

// A Creator creates namespaces on behalf of the principal in the context. grpcapi.Server implements it.
type Creator interface {
	// CreateNamespace creates the namespace at root for a client that opens url, and accesses nothing above that.
	CreateNamespace(ctx context.Context, root Root, url string, writable bool) error
}

// A Finder resolves URLs to namespaces. It is safe for concurrent use. Its errors are gRPC status
// errors.
type Finder struct {
	Stores  []origin.Store
	Meta    Meta
	State   State
	Creator Creator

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
	bounds, confirmed := f.Meta.LatestBoundaries(ctx)
	r := request{caller: auth.FromContext(ctx), writable: writable, bounds: bounds}
	url, err = f.resolveLinks(ctx, r, url)
	if err != nil {
		return Location{}, err
	}
	root := f.root(ctx, bounds, url)
	if !r.mayUse(root) {
		return Location{}, r.errNoGrant(url)
	}
	ns := bounds.Namespace(url)
	// Default namespaces can nest, as in a repository. A reader is better served by a wider one than by waiting
	// for a quorum to create its own.
	acceptsWider := !confirmed && !writable && bounds.Containing(url) == ""
	if ns.GetOrigin() == root.URL || (ns != nil && acceptsWider) {
		return locationIn(ns, url), nil
	}
	return f.create(ctx, r, root, url)
}

func locationIn(ns *kvdv1.NamespaceInfo, url string) Location {
	return Location{Namespace: ns.GetName(), Prefix: url[len(ns.GetOrigin()):]}
}

// A request says who looks for a namespace, what for, and among which.
type request struct {
	caller   auth.Principal
	writable bool
	bounds   meta.Boundaries
}

// mayUse reports whether the caller has the rights that it needs in the namespace at root, or will have them once
// that is created. Checking the right to write at once keeps a job from failing only at its first checkpoint.
func (r request) mayUse(root Root) bool {
	ns := r.bounds.Namespace(root.URL)
	if ns.GetOrigin() != root.URL {
		ns = &kvdv1.NamespaceInfo{Name: root.URL, Origin: root.URL}
	}
	if r.writable {
		return r.caller.MayWriteBack(ns)
	}
	return r.caller.Allows(meta.RightRead|meta.RightWrite, ns)
}

// errNoGrant advises a grant that the cluster would accept, unless that would reveal another tenant's boundary.
func (r request) errNoGrant(url string) error {
	verb, rights := "read", meta.RightRead
	if r.writable {
		verb, rights = "write to", meta.RightRead|meta.RightWrite
	}
	var remedy string
	switch inside := r.caller.Token.GrantedInside(url); {
	case len(inside) > 0:
		remedy = "open one of its grants instead, such as " + inside[0] +
			"; if that grant names a file, use a token with a grant on the directory that contains the file"
	case r.caller.Token.GrantsURL(meta.RightRead, url):
		remedy = r.caller.Token.GrantRemedy(cmp.Or(r.bounds.Containing(url), url), rights)
	default:
		remedy = r.caller.Token.SpellingRemedy(url) + r.caller.Token.GrantRemedy(url, rights) +
			"; the grant must be wider if that URL names a file or lies inside another grant"
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED, "%v may not %s %s; %s", r.caller, verb, url, remedy)
}

// root returns the root of url, whose namespace may not exist yet. A tenant never chooses where a namespace begins.
// It could otherwise use up the cluster's namespaces, or begin one at a directory that it then replaces with a link
// to another tenant's.
func (f *Finder) root(ctx context.Context, bounds meta.Boundaries, url string) Root {
	existing := bounds.Namespace(url)
	if existing != nil && !existing.GetBucketDefault() {
		return Root{URL: existing.GetOrigin()}
	}
	boundary := bounds.Containing(url)
	widest := boundary
	if !f.canBeginAt(boundary) {
		widest = f.defaultRoot(ctx, url)
	} else if boundary != f.defaultRoot(ctx, boundary) {
		return Root{URL: boundary}
	}
	// A grant on a whole bucket also uses the default namespace, which the bucket keeps after a revocation. These
	// are all prefixes of url, so the greatest is the narrowest.
	return Root{URL: max(boundary, widest, existing.GetOrigin()), IsDefault: true}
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

// resolveLinks returns the target of url's symbolic links, so that all paths to a directory mean the same. It
// returns url if the caller has no right to the target, or if a grant or a namespace has chosen that spelling.
func (f *Finder) resolveLinks(ctx context.Context, r request, url string) (string, error) {
	root := f.root(ctx, r.bounds, url)
	var timeout <-chan time.Time
	if !r.writable && r.bounds.Namespace(url) != nil {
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
	isChosen := !strings.HasPrefix(target, root.URL) && root.URL != f.defaultRoot(ctx, url)
	if target == url || isChosen || !r.mayUse(f.root(ctx, r.bounds, target)) {
		return url, nil
	}
	return target, nil
}

// create creates the namespace whose origin is root, unless another client has just done so, and returns the
// location of url in it.
func (f *Finder) create(ctx context.Context, r request, root Root, url string) (Location, error) {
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
		return Location{Namespace: root.URL, Prefix: url[len(root.URL):]}, nil
	}
	bounds, _ := f.Meta.LatestBoundaries(ctx)
	if ns := bounds.Namespace(url); ns.GetOrigin() == root.URL {
		return locationIn(ns, url), nil
	}
	if rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_ALREADY_EXISTS || f.root(ctx, bounds, url) != root {
		return Location{}, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 10*time.Millisecond,
			"the URL's namespace has just changed; the next attempt finds the new one")
	}
	return Location{}, err
}
