package locate

import (
	"context"
	"crypto/sha256"
	"fmt"
	"path"
	"regexp"
	"strings"
	"time"

	"golang.org/x/sync/singleflight"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// createTimeout limits the creation of a namespace, which continues even if the client stops
	// waiting.
	createTimeout = 20 * time.Second
	// symlinkTimeout limits the wait for a file system to resolve symbolic links, if a namespace
	// already covers the URL. That namespace can serve cached data even while the file system
	// hangs.
	symlinkTimeout = 500 * time.Millisecond
	// MaxURLBytes is the length of the longest URL.
	MaxURLBytes = 2048
)

// A Location names the namespace that has the objects under a URL, and the prefix of their keys
// there.
type Location struct {
	Namespace string
	Prefix    string // empty or ends in a slash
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

// Find returns the namespace and key prefix under which the objects at a URL are served. It chooses
// the writable namespace whose origin contains the URL, or else such a read-only namespace,
// preferring one that the caller may access and then the longest origin. If there is no such
// namespace, or the caller needs a writable one and there is none, Find creates one, provided that
// the caller is an operator. Find does not check the caller's right to read the namespace.
func (f *Finder) Find(ctx context.Context, rawURL string, writable bool) (Location, error) {
	if len(rawURL) > MaxURLBytes {
		return Location{}, rpcerr.Invalid("the URL is %d bytes long; the limit is %d", len(rawURL), MaxURLBytes)
	}
	url, err := origin.ParseURL(rawURL)
	if err != nil {
		return Location{}, rpcerr.Invalid("%v", err)
	}
	if _, err := origin.NameOf(f.Stores, url); err != nil {
		return Location{}, rpcerr.Invalid("%v", err)
	}
	caller := auth.FromContext(ctx)
	all := f.Namespaces.LatestList(ctx)
	url, err = f.resolveLinks(ctx, all, url, writable)
	if err != nil {
		return Location{}, err
	}
	ns, err := f.findCovering(all, url, caller)
	switch {
	case err != nil:
		return Location{}, err
	case !isSuitable(ns, writable):
		return f.create(ctx, url, writable)
	// Check the right to write now, so that a job does not fail only at its first checkpoint.
	case writable:
		return f.locationIn(ns, url), caller.Require(meta.RightWrite, ns.GetName())
	}
	return f.locationIn(ns, url), nil
}

// isSuitable reports whether ns is not nil, and is writable if the caller needs that.
func isSuitable(ns *kvdv1.NamespaceInfo, writable bool) bool {
	return ns != nil && (ns.GetWritable() || !writable)
}

func (f *Finder) locationIn(ns *kvdv1.NamespaceInfo, url string) Location {
	return Location{Namespace: ns.GetName(), Prefix: strings.TrimPrefix(url, f.urlOf(ns))}
}

// resolveLinks decides whether to look up a directory under url or under the target of url's
// symbolic links, and returns the chosen URL. It prefers a URL that lies in a writable namespace,
// because only that namespace shows the writes that are not yet uploaded. Next it prefers url, if
// url lies in a read-only namespace and the caller only reads. Otherwise it returns the target, so
// that all paths to a directory lead to the same namespace.
func (f *Finder) resolveLinks(
	ctx context.Context, all []*kvdv1.NamespaceInfo, url string, writable bool,
) (string, error) {
	caller := auth.FromContext(ctx)
	ns, err := f.findCovering(all, url, caller)
	if err != nil || ns.GetWritable() {
		return url, err
	}
	var timeout <-chan time.Time
	if isSuitable(ns, writable) {
		timeout = time.After(symlinkTimeout)
	}
	var target string
	select {
	case r := <-f.resolving.DoChan(url, func() (any, error) { return origin.FollowLinks(f.Stores, url), nil }):
		target = r.Val.(string)
	case <-timeout:
		return url, nil
	case <-ctx.Done():
		return "", ctx.Err()
	}
	other, err := f.findCovering(all, target, caller)
	if isSuitable(ns, writable) && !other.GetWritable() {
		return url, err
	}
	return target, err
}

func (f *Finder) urlOf(ns *kvdv1.NamespaceInfo) string { return origin.URL(f.Stores, ns.GetOrigin()) }

func mayUse(p auth.Principal, ns *kvdv1.NamespaceInfo) bool {
	return p.Allows(meta.RightRead|meta.RightWrite, ns.GetName())
}

// findCovering returns the writable namespace whose origin contains url, or else the read-only one
// that isBetter ranks first, or nil. It returns an error if a writable namespace's origin lies
// below url, because a client reading url would miss that namespace's pending writes.
func (f *Finder) findCovering(
	all []*kvdv1.NamespaceInfo, url string, caller auth.Principal,
) (*kvdv1.NamespaceInfo, error) {
	var best, spanned *kvdv1.NamespaceInfo
	for _, ns := range all {
		root := f.urlOf(ns)
		covers := root != "" && strings.HasPrefix(url, root)
		switch {
		case ns.GetWritable() && covers:
			return ns, nil
		case ns.GetWritable() && strings.HasPrefix(root, url):
			spanned = ns
		case covers && f.isBetter(ns, best, caller):
			best = ns
		}
	}
	if spanned != nil {
		return nil, f.errSpans(url, spanned, best, caller)
	}
	return best, nil
}

// errSpans returns the error for a URL that has the origin of a writable namespace below it. If
// readOnly is not nil, it is a namespace whose origin contains the URL, and the error suggests it
// as an alternative.
func (f *Finder) errSpans(url string, writable, readOnly *kvdv1.NamespaceInfo, caller auth.Principal) error {
	byName := ""
	if readOnly != nil && mayUse(caller, readOnly) {
		byName = fmt.Sprintf(", or the name %s to read %s without those writes", readOnly.GetName(), f.urlOf(readOnly))
	}
	return rpcerr.Invalid("%s contains %s, which has writes that only its own namespace shows; "+
		"use a URL inside it or beside it%s; once no job writes there, an operator can undo this with "+
		"kvctl -n %s flush and kvctl namespace drop %[4]s", url, f.urlOf(writable), byName, writable.GetName())
}

// isBetter reports whether ns is a better choice than best, which may be nil, among the read-only
// namespaces that cover a URL. One that the caller may use comes first, and then the narrower one.
func (f *Finder) isBetter(ns, best *kvdv1.NamespaceInfo, caller auth.Principal) bool {
	if best == nil {
		return true
	}
	if mayUse(caller, ns) != mayUse(caller, best) {
		return mayUse(caller, ns)
	}
	return len(f.urlOf(ns)) > len(f.urlOf(best))
}

// create creates a namespace for a URL. If another client has just created a suitable one, it uses
// that.
func (f *Finder) create(ctx context.Context, url string, writable bool) (Location, error) {
	originName, err := origin.NameOf(f.Stores, url)
	if err != nil {
		return Location{}, rpcerr.Invalid("%v", err)
	}
	req := &kvdv1.CreateNamespaceRequest{Name: nameFor(url, writable), Origin: originName, Writable: writable}
	caller := auth.FromContext(ctx)
	if !caller.IsOperator() {
		return Location{}, errUncovered(url, req)
	}
	result := f.creating.DoChan(req.GetName(), func() (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), createTimeout)
		defer cancel()
		return nil, f.Creator.CreateNamespace(ctx, req)
	})
	select {
	case r := <-result:
		err = r.Err
	case <-ctx.Done():
		return Location{}, ctx.Err()
	}
	if err == nil {
		return Location{Namespace: req.GetName()}, nil
	}
	if mayHaveLostRace(err) {
		if ns, _ := f.findCovering(f.Namespaces.LatestList(ctx), url, caller); isSuitable(ns, writable) {
			return f.locationIn(ns, url), nil
		}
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

func errUncovered(url string, req *kvdv1.CreateNamespaceRequest) error {
	kind := "namespace"
	flag := ""
	if req.GetWritable() {
		kind = "writable namespace"
		flag = " --writable"
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE,
		"no %s covers %s; ask an operator to run kvctl namespace create %s --origin '%s'%s, and to grant you access to it",
		kind, url, req.GetName(), req.GetOrigin(), flag)
}

var notInName = regexp.MustCompile(`[^a-z0-9]+`)

// nameFor returns the name of the namespace that is created for a URL. It is deterministic, so that
// clients that race on different nodes create only one namespace.
func nameFor(url string, writable bool) string {
	last := notInName.ReplaceAllString(strings.ToLower(path.Base(url)), "-")
	sum := sha256.Sum256(fmt.Append(nil, url, writable))
	return strings.TrimLeft(fmt.Sprintf("%.40s-%x", last, sum[:4]), "-")
}

// Overlaps detects namespaces whose origins share objects, by comparing the URLs that the origins
// have in Stores. It implements meta.Overlaps.
type Overlaps struct {
	Stores []origin.Store
}

// CheckApart returns an error if a new namespace is writable and overlaps another writable one.
func (o Overlaps) CheckApart(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo) error {
	for _, other := range all {
		bothWritable := ns.GetWritable() && other.GetWritable() && ns.GetName() != other.GetName()
		if bothWritable && origin.Overlap(o.Stores, ns.GetOrigin(), other.GetOrigin()) {
			return OverlapError(ns, other)
		}
	}
	return nil
}

// OverlapError returns the error that refuses to create the writable namespace ns because its
// origin overlaps that of the writable namespace other.
func OverlapError(ns, other *kvdv1.NamespaceInfo) error {
	return rpcerr.Invalid("origin %s overlaps origin %s of writable namespace %s, and neither would see the "+
		"other's writes; use that namespace, or another prefix", ns.GetOrigin(), other.GetOrigin(), other.GetName())
}

// Bypassed returns a warning if the keys under prefix in the read-only namespace ns overlap the
// origin of a writable namespace, because a client of ns does not see that namespace's pending
// writes. Otherwise it returns "". Find avoids such overlaps, so one arises only if the writable
// namespace was created after the client called Find.
func (f *Finder) Bypassed(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo, prefix string) string {
	for _, other := range all {
		if !other.GetWritable() {
			continue
		}
		if _, overlaps := origin.Intersect(f.Stores, ns.GetOrigin(), prefix, other.GetOrigin()); overlaps {
			return fmt.Sprintf("%s has become writable, and this client does not show the writes there until they "+
				"are uploaded and namespace %s is refreshed; to see them at once, open or mount that URL anew",
				f.urlOf(other), ns.GetName())
		}
	}
	return ""
}
