package locate

import (
	"context"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/singleflight"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/objecturl"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// createTimeout limits the creation of a namespace, which continues even if the client stops
	// waiting.
	createTimeout = 20 * time.Second
)

// A Location names the namespace that has the objects under a URL, and the prefix of their keys
// there.
type Location struct {
	Namespace string
	Prefix    string // empty or ends in a slash
	// WritableParts is as [WritableParts] returns it for the list of namespaces that Find has used,
	// which can be newer than the node's own.
	WritableParts []string
}

// Namespaces lists the cluster's namespaces. meta.Client implements it.
type Namespaces interface {
	// LatestList returns all namespaces in order of creation. It does not need a quorum.
	LatestList(context.Context) []*kvdv1.NamespaceInfo
}

// A Creator creates a namespace on behalf of the principal in the context. grpcapi.Server implements it.
type Creator interface {
	CreateNamespace(context.Context, *kvdv1.CreateNamespaceRequest) error
}

// A Finder resolves URLs to namespaces. It is safe for concurrent use. Its errors are gRPC status
// errors.
type Finder struct {
	Stores     []origin.Store
	Namespaces Namespaces
	Creator    Creator

	creating  singleflight.Group // merges concurrent creations of a namespace, by name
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
	r := request{caller: auth.FromContext(ctx), writable: writable}
	all := f.Namespaces.LatestList(ctx)
	target, err := f.resolveLinks(ctx, all, url, r)
	if err != nil {
		return Location{}, err
	}
	if ns := r.choose(all, target); ns != nil {
		return locationIn(all, ns, target), nil
	}
	if r.caller.IsOperator() {
		return f.create(ctx, target, target, r)
	}
	// Only an operator chooses where a namespace begins. A tenant could otherwise use up the cluster's
	// namespaces, or begin one at a directory that it then replaces with a link to another tenant's.
	root := r.grantedURL(url)
	if root == "" {
		return Location{}, r.errNoGrant(url)
	}
	if inWritable(all, target) {
		return Location{}, r.errNotApart(url)
	}
	return f.create(ctx, root, url, r)
}

// A request says who looks for a namespace, and what for.
type request struct {
	caller   auth.Principal
	writable bool
}

// right returns the rights of which the caller needs one. Checking the right to write at once keeps a job
// from failing only at its first checkpoint.
func (r request) right() meta.Right {
	if r.writable {
		return meta.RightWrite
	}
	return meta.RightRead | meta.RightWrite
}

// choose returns the namespace that serves url, or nil. Of those that contain url and suit the request,
// that is the writable one, or else the narrowest.
func (r request) choose(all []*kvdv1.NamespaceInfo, url string) *kvdv1.NamespaceInfo {
	var best *kvdv1.NamespaceInfo
	for _, ns := range all {
		switch {
		case !contains(ns, url) || !r.caller.Allows(r.right(), ns):
		case ns.GetWritable():
			return ns
		case !r.writable && len(ns.GetOrigin()) > len(best.GetOrigin()):
			best = ns
		}
	}
	return best
}

func (r request) grantedURL(url string) string {
	if r.caller.Token == nil {
		return ""
	}
	return r.caller.Token.GrantedURL(r.right(), url)
}

func (r request) errNoGrant(url string) error {
	verb, rights := "read", "read"
	if r.writable {
		verb, rights = "write to", "read,write"
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED,
		"%v may not %s %s; ask an operator for the grant %[3]s:%s", r.caller, verb, url, rights)
}

// errNotApart is for a tenant whose grant cannot have a namespace of its own. It does not say what is in
// the way, which may belong to another tenant.
func (r request) errNotApart(url string) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED,
		"%v has a grant for %s, but the grant's URL overlaps one that is reserved for other use; "+
			"ask an operator for a grant on another URL", r.caller, url)
}

func contains(ns *kvdv1.NamespaceInfo, url string) bool {
	return ns.GetOrigin() != "" && strings.HasPrefix(url, ns.GetOrigin())
}

// inWritable reports whether a writable namespace contains url.
func inWritable(all []*kvdv1.NamespaceInfo, url string) bool {
	return slices.ContainsFunc(all, func(ns *kvdv1.NamespaceInfo) bool { return ns.GetWritable() && contains(ns, url) })
}

// overlapsWritable reports whether a writable namespace contains url or lies inside it.
func overlapsWritable(all []*kvdv1.NamespaceInfo, url string) bool {
	return slices.ContainsFunc(all, func(ns *kvdv1.NamespaceInfo) bool {
		return ns.GetWritable() && objecturl.Overlap(ns.GetOrigin(), url)
	})
}

func locationIn(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo, url string) Location {
	return Location{
		Namespace:     ns.GetName(),
		Prefix:        strings.TrimPrefix(url, ns.GetOrigin()),
		WritableParts: WritableParts(all, ns),
	}
}

// resolveLinks decides whether to look up a directory under url or under the target of url's
// symbolic links, and returns the chosen URL. It prefers a URL that overlaps a writable namespace,
// because only under that spelling are the writes seen that are not yet uploaded. Next it prefers url,
// if a namespace serves it. Otherwise it returns the target, so that all paths to a directory lead to
// the same namespace.
func (f *Finder) resolveLinks(
	ctx context.Context, all []*kvdv1.NamespaceInfo, url string, r request,
) (string, error) {
	if overlapsWritable(all, url) {
		return url, nil
	}
	served := r.choose(all, url) != nil
	// Unless the links could lead to a writable namespace, cached data is served without asking a file
	// system that may hang.
	if served && !overlapsWritable(all, "file:///") {
		return url, nil
	}
	var target string
	select {
	case result := <-f.resolving.DoChan(url, func() (any, error) { return origin.FollowLinks(f.Stores, url), nil }):
		target = result.Val.(string)
	case <-ctx.Done():
		return "", ctx.Err()
	}
	if served && !overlapsWritable(all, target) {
		return url, nil
	}
	return target, nil
}

// create creates a namespace whose origin is root, and returns the location of url in it. If another
// client has just created a suitable one, it uses that.
func (f *Finder) create(ctx context.Context, root, url string, r request) (Location, error) {
	name := meta.DerivedName(root, r.writable)
	// A creation checks the origin with its requester's credentials, so others cannot share its outcome.
	key := name + " " + origin.RequesterOf(ctx).ID()
	result := f.creating.DoChan(key, func() (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), createTimeout)
		defer cancel()
		return nil, f.Creator.CreateNamespace(ctx, &kvdv1.CreateNamespaceRequest{Origin: root, Writable: r.writable})
	})
	var err error
	select {
	case done := <-result:
		err = done.Err
	case <-ctx.Done():
		return Location{}, ctx.Err()
	}
	if err != nil && !mayHaveLostRace(err) {
		return Location{}, err
	}
	all := f.Namespaces.LatestList(ctx)
	if err == nil {
		return locationIn(all, &kvdv1.NamespaceInfo{Name: name, Origin: root, Writable: r.writable}, url), nil
	}
	if ns := r.choose(all, url); ns != nil {
		return locationIn(all, ns, url), nil
	}
	if !r.caller.IsOperator() && rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT {
		return Location{}, r.errNotApart(url)
	}
	return Location{}, err
}

// mayHaveLostRace reports whether the creation of a namespace may have failed with err because
// another client has created the same namespace or an overlapping one.
func mayHaveLostRace(err error) bool {
	switch rpcerr.ReasonOf(err) {
	case kvdv1.ErrorDetail_REASON_ALREADY_EXISTS, kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN,
		kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT:
		return true
	default:
		return false
	}
}
