package jobs

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// A tag belongs to a URL, and is stored next to its revision, in the catalog of the namespace that served the URL
// at the time. A boundary can be added later, or lie inside the tag's URL. So that it hides no tag, every request
// about tags consults all namespaces that contain its URL. It needs rights only in the caller's own, which are
// rights on that URL.
//
// For example, a tag on s3://b/data/ still works for a team that is later granted
// s3://b/data/train/. The team's first use of the tag copies its part of the index into its own
// namespace, and so needs a quorum.
//
// Two catalogs cannot change atomically. If two clients create the same tag for different revisions while a
// boundary is being added, both may succeed. Readers then get an error until someone deletes the tag, which
// removes both.

// A namespaceCatalog is a catalog together with its namespace.
type namespaceCatalog struct {
	catalog.Catalog
	ns *kvdv1.NamespaceInfo
}

// prefixOf returns the prefix that a URL inside the namespace has there.
func (c namespaceCatalog) prefixOf(url string) []byte {
	return []byte(strings.TrimPrefix(url, c.ns.GetOrigin()))
}

// readCatalogs reads the catalogs of the namespaces that contain a URL, linearizably.
func (s *Service) readCatalogs(ctx context.Context, url string) ([]namespaceCatalog, error) {
	var catalogs []namespaceCatalog
	for _, ns := range catalog.Containing(s.cfg.Directory.LatestList(ctx), url) {
		c, err := s.cfg.Catalogs.Read(ctx, ns.GetId())
		if err != nil {
			return nil, err
		}
		catalogs = append(catalogs, namespaceCatalog{c, ns})
	}
	return catalogs, nil
}

// mirroredCatalogs is like readCatalogs, but returns what this node's mirror has.
func (s *Service) mirroredCatalogs(url string) []namespaceCatalog {
	var catalogs []namespaceCatalog
	for _, ns := range catalog.Containing(s.cfg.Namespaces.List(), url) {
		if c, ok := s.cfg.Catalogs.Mirror.Get(ns.GetId()); ok {
			catalogs = append(catalogs, namespaceCatalog{c, ns})
		}
	}
	return catalogs
}

// ListTags implements kvdv1.RevisionsServer.
func (s *Service) ListTags(ctx context.Context, req *kvdv1.ListTagsRequest) (*kvdv1.ListTagsResponse, error) {
	ns, err := s.authorize(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	url := ns.GetOrigin() + string(req.GetPrefix())
	var catalogs []namespaceCatalog
	if req.GetStale() {
		catalogs = s.mirroredCatalogs(url)
	} else if catalogs, err = s.readCatalogs(ctx, url); err != nil {
		return nil, err
	}
	resp := &kvdv1.ListTagsResponse{}
	for _, c := range catalogs {
		reader := s.cfg.Catalogs.NewReader(c.ns)
		for _, tag := range c.Tags {
			if !strings.HasPrefix(url, tag.Url) || (req.GetName() != "" && req.GetName() != tag.Name) {
				continue
			}
			r, err := c.intersect(ctx, reader, c.Revision(tag.Revision), ns.GetOrigin())
			if err != nil {
				return nil, indexError(err)
			}
			if r != nil {
				resp.Tags = append(resp.Tags, &kvdv1.TaggedRevision{Url: tag.Url, Name: tag.Name, Revision: r})
			}
		}
	}
	return resp, nil
}

// intersect describes as much of a revision as lies in an origin, with a prefix that is relative to that
// origin. It returns nil if the two are disjoint.
func (c namespaceCatalog) intersect(
	ctx context.Context, reader *catalog.Reader, r *kvdv1.Revision, origin string,
) (*kvdv1.Revision, error) {
	prefix, overlaps := objecturl.Intersect(c.ns.GetOrigin()+string(r.GetPrefix()), origin)
	if !overlaps {
		return nil, nil
	}
	r, err := reader.Narrow(ctx, r, c.prefixOf(origin+prefix))
	if err != nil {
		return nil, err
	}
	return &kvdv1.Revision{
		Id:            r.Id,
		Prefix:        []byte(prefix),
		Objects:       r.Objects,
		Bytes:         r.Bytes,
		CreatedUnixMs: r.CreatedUnixMs,
	}, nil
}

// A tagChange is a valid request to create or delete a tag.
type tagChange struct {
	ns       *kvdv1.NamespaceInfo // the caller's
	url      string
	existing []namespaceCatalog // those that have the tag
	deadline time.Time          // for saving the change
}

func (s *Service) beginTagChange(ctx context.Context, req *kvdv1.TagRequest) (tagChange, error) {
	deadline := time.Now().Add(tagTimeout)
	ns, err := s.authorize(ctx, meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return tagChange{}, err
	}
	err = cmp.Or(catalog.CheckTagName(req.GetName()), checkPrefix(req.GetPrefix()), s.cfg.State.CheckChange())
	if err != nil {
		return tagChange{}, err
	}
	url := ns.GetOrigin() + string(req.GetPrefix())
	catalogs, err := s.readCatalogs(ctx, url)
	existing := slices.DeleteFunc(catalogs, func(c namespaceCatalog) bool { return c.Tag(url, req.GetName()) == nil })
	return tagChange{ns: ns, url: url, existing: existing, deadline: deadline}, err
}

// updateTags changes a catalog, and waits until it has been saved outside the cluster or the deadline
// has passed, because tags must survive the loss of the cluster.
func (s *Service) updateTags(
	ctx context.Context, namespace uint32, deadline time.Time, change func(catalog.Catalog) error,
) error {
	if _, err := s.cfg.Catalogs.Update(ctx, namespace, change); err != nil {
		return err
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	return s.cfg.State.AwaitSaved(ctx, namespace)
}

// Tag implements kvdv1.RevisionsServer.
func (s *Service) Tag(ctx context.Context, req *kvdv1.TagRequest) (*kvdv1.TagResponse, error) {
	change, err := s.beginTagChange(ctx, req)
	if err != nil {
		return nil, err
	}
	// A node whose metadata lags could otherwise store the tag in a namespace that has been collected.
	if meta.IsUnnamed(change.ns) {
		if err := s.cfg.Directory.CancelCollection(ctx, change.ns.GetId()); err != nil {
			return nil, err
		}
	}
	tag := &kvdv1.Tag{Url: change.url, Name: req.GetName(), Revision: req.GetRevision()}
	for _, c := range change.existing {
		if err := c.AddTag(tag); err != nil { // it names another revision there
			return nil, err
		}
	}
	reader := s.cfg.Catalogs.NewReader(change.ns)
	err = s.updateTags(ctx, change.ns.GetId(), change.deadline, func(c catalog.Catalog) error {
		r, err := reader.Find(ctx, c, tag.Revision, change.ns.GetOrigin()+string(req.GetRevisionPrefix()))
		if err != nil {
			return indexError(err)
		}
		if r == nil || !bytes.HasPrefix(r.Prefix, req.GetPrefix()) {
			return catalog.UnknownRevision(tag.Revision)
		}
		if c.Revision(r.Id) == nil {
			c.Add(r, clock.Latest(s.cfg.Clock))
		}
		if err := c.AddTag(tag); err != nil {
			return err
		}
		return c.CheckSize()
	})
	return &kvdv1.TagResponse{Revision: tag.Revision}, err
}

// DeleteTag implements kvdv1.RevisionsServer.
func (s *Service) DeleteTag(ctx context.Context, req *kvdv1.TagRequest) (*kvdv1.TagResponse, error) {
	change, err := s.beginTagChange(ctx, req)
	if err != nil {
		return nil, err
	}
	if len(change.existing) == 0 {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION,
			"tag %s does not exist at %s", req.GetName(), change.url)
	}
	resp := &kvdv1.TagResponse{}
	for _, existing := range change.existing {
		tag := existing.Tag(change.url, req.GetName())
		resp.Revision = tag.Revision
		err := s.updateTags(ctx, existing.ns.GetId(), change.deadline, func(c catalog.Catalog) error {
			c.DeleteTag(tag)
			// The revision's retention starts now. It is gone only if the tag already was.
			_ = c.Lease(tag.Revision, clock.Latest(s.cfg.Clock))
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	return resp, nil
}
