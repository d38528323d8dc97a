package server

import (
	"context"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/storage/index"
)

// A Tag is the name that a URL has for a revision.
type Tag struct {
	URL      string `json:"url"`
	Name     string `json:"name"`
	Revision string `json:"revision"`
}

func tagOf(t *kvdv1.Tag) Tag {
	return Tag{URL: t.GetUrl(), Name: t.GetName(), Revision: t.GetRevision()}
}

// Tags returns the tags of all namespaces.
func (n *Node) Tags(ctx context.Context) ([]Tag, error) {
	var tags []Tag
	err := n.eachCatalog(ctx, func(_ *kvdv1.NamespaceInfo, c catalog.Catalog) error {
		for _, tag := range c.Tags {
			tags = append(tags, tagOf(tag))
		}
		return nil
	})
	return tags, err
}

// ImportRevisions adds the revisions of one local cache to another, along with their tags other than
// those in skip. It does not contact the origins, and is safe to repeat.
func (n *Node) ImportRevisions(ctx context.Context, from *Node, skip []Tag) error {
	now := time.Now()
	return from.eachCatalog(ctx, func(source *kvdv1.NamespaceInfo, c catalog.Catalog) error {
		c.Tags = slices.DeleteFunc(c.Tags, func(t *kvdv1.Tag) bool { return slices.Contains(skip, tagOf(t)) })
		c.Collect(now)
		if len(c.Revisions) == 0 {
			return nil
		}
		id, err := n.namespaceLike(ctx, source)
		if err != nil {
			return err
		}
		open := func(id uint64) index.File { return from.cache.Catalogs.OpenIndex(source.GetId(), id) }
		return n.cache.Catalogs.Merge(ctx, id, c, open, now)
	})
}

func (n *Node) eachCatalog(ctx context.Context, f func(*kvdv1.NamespaceInfo, catalog.Catalog) error) error {
	namespaces, err := n.cluster.Meta.ListNamespaces(ctx)
	if err != nil {
		return err
	}
	for _, ns := range namespaces {
		if ns.GetOrigin() == "" {
			continue
		}
		c, err := n.cache.Catalogs.Read(ctx, ns.GetId())
		if err == nil {
			err = f(ns, c)
		}
		if err != nil {
			return fmt.Errorf("revisions of %s: %w", ns.GetOrigin(), err)
		}
	}
	return nil
}

// namespaceLike returns the ID of the namespace that has the origin of another node's, and creates it if necessary.
func (n *Node) namespaceLike(ctx context.Context, other *kvdv1.NamespaceInfo) (uint32, error) {
	namespaces, err := n.cluster.Meta.ListNamespaces(ctx)
	if err != nil {
		return 0, err
	}
	for _, ns := range namespaces {
		if ns.GetOrigin() == other.GetOrigin() {
			return ns.GetId(), n.cluster.Meta.CancelCollection(ctx, ns.GetId())
		}
	}
	req := &kvdv1.CreateNamespaceRequest{
		Origin:        other.GetOrigin(),
		BucketDefault: other.GetBucketDefault(),
		OriginChecked: true,
	}
	// A namespace that is read-only and already checked needs nothing from its origin.
	resp, err := n.cluster.Meta.CreateNamespace(ctx, req, nil, n.checkpoint.Ownership)
	return resp.GetNamespace().GetId(), err
}
