package jobs

import (
	"context"
	"io"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/index"
)

// find runs a job of KIND_FIND, which adds the revision of a prefix that has a given ID. It copies the
// revision from a namespace that has it, or else lists the origin and compares the IDs.
func (s *Service) find(ctx context.Context, r *run) error {
	id := boundRevision(r.job)
	scratch, err := index.CreateScratch(s.cfg.ScratchDir)
	if err != nil {
		return sortError(err)
	}
	defer scratch.Close()
	source, found, err := s.search(ctx, id, r.url())
	if err != nil {
		return err
	}
	var built *io.SectionReader
	if found {
		built, err = index.Build(scratch, r.ns.GetOrigin(), source.Entries(ctx, r.ns.GetOrigin()))
	} else {
		built, err = s.build(ctx, r, scratch)
	}
	if err != nil {
		return err
	}
	l, err := openListing(ctx, r, built)
	if err != nil {
		return err
	}
	if l.ID != id {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION,
			"%s has changed since revision %s, which this cache does not have; "+
				"give the revision as a file, which kvctl revisions --save writes where it is still known", r.url(), id)
	}
	return s.publish(ctx, r, l)
}

// search looks for a revision in all namespaces that contain its URL. The result has no entry outside
// that URL, whatever the ID, so it reveals nothing about other tenants.
func (s *Service) search(ctx context.Context, id, url string) (_ index.Revision, found bool, _ error) {
	catalogs, err := s.readCatalogs(ctx, url)
	if err != nil {
		return index.Revision{}, false, err
	}
	for _, c := range catalogs {
		reader := s.cfg.Catalogs.NewReader(c.ns)
		r, err := reader.Find(ctx, c.Catalog, id, url)
		if err != nil {
			return index.Revision{}, false, err
		}
		if r != nil {
			source, err := reader.Read(ctx, r, c.prefixOf(url))
			return source, true, err
		}
	}
	return index.Revision{}, false, nil
}
