package ownership

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/objecturl"
)

// # The history of writes
//
// An empty upload queue does not prove that a job's files are in the bucket. The URL may be mistyped, or
// the cluster may have lost its disks and begun again. "kvctl flush" therefore asks whether this cluster
// has ever accepted a write under its URL.
//
// A directory is in the written directories of its namespace from before its first write. Before it
// leaves them, by a trim or with its namespace, it is added to a record in the meta group. A lookup
// reads the written directories first and the record second, so it cannot miss a directory that moves
// in between. Writes themselves do not wait for the record.

// FindWritten reports whether the cluster has ever written a directory that has keys with a prefix of ns.
func (s *Service) FindWritten(ctx context.Context, ns *kvdv1.NamespaceInfo, prefix string) (bool, error) {
	url := ns.GetOrigin() + prefix
	// A job's own namespace usually decides, which needs no quorum of the meta group.
	if found, err := s.isWrittenIn(ctx, ns, url); found || err != nil {
		return found, err
	}
	all, err := s.cfg.Meta.ListNamespaces(ctx)
	if err != nil {
		return false, err
	}
	for _, other := range all {
		if other.GetId() == ns.GetId() {
			continue
		}
		if found, err := s.isWrittenIn(ctx, other, url); found || err != nil {
			return found, err
		}
	}
	resp, err := s.cfg.Meta.FindRemembered(ctx, &kvdv1.FindRememberedRequest{Prefix: url})
	return resp.GetFound(), err
}

func (s *Service) isWrittenIn(ctx context.Context, ns *kvdv1.NamespaceInfo, url string) (bool, error) {
	if !ns.HasQueue() || !objecturl.Overlap(ns.GetOrigin(), url) {
		return false, nil
	}
	c, err := s.cfg.Catalogs.Read(ctx, ns.GetId())
	if err != nil && !isDropped(err) {
		return false, err
	}
	return dirset.Set(c.GetHead().GetWritten()).Rebase(ns.GetOrigin(), "").Overlaps(url), nil
}

// RememberWritten adds the written directories of a namespace that is about to be dropped to the history.
func (s *Service) RememberWritten(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	if !ns.HasQueue() {
		return nil
	}
	c, err := s.cfg.Catalogs.Read(ctx, ns.GetId())
	if err != nil {
		return err
	}
	return s.remember(ctx, ns, c.GetHead().GetWritten())
}

func (s *Service) remember(ctx context.Context, ns *kvdv1.NamespaceInfo, dirs dirset.Set) error {
	if len(dirs) == 0 {
		return nil
	}
	_, err := s.Remember(ctx, &kvdv1.WrittenDirs{Urls: dirs.Rebase(ns.GetOrigin(), "")})
	return err
}

// Remember implements kvdv1.OwnershipServer.
func (s *Service) Remember(ctx context.Context, dirs *kvdv1.WrittenDirs) (*kvdv1.RememberResponse, error) {
	return s.cfg.Meta.RememberWritten(ctx, dirs)
}

// FindRemembered implements kvdv1.OwnershipServer.
func (s *Service) FindRemembered(
	ctx context.Context, req *kvdv1.FindRememberedRequest,
) (*kvdv1.FindRememberedResponse, error) {
	return s.cfg.Meta.FindRemembered(ctx, req)
}
