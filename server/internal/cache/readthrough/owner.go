package readthrough

import (
	"context"
	"errors"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// DescribeAtOwner returns the same size and version that clients get for an object that no listing
// covers, by asking its owner. If the owner fails, this node looks the key up itself. The version
// is empty if the key does not exist. invalidations is the count in the namespace's catalog that
// the description must reflect. DescribeAtOwner performs no authorization.
func (s *Service) DescribeAtOwner(
	ctx context.Context, ns *kvdv1.NamespaceInfo, key string, invalidations uint64,
) (layout.Description, error) {
	st, err := s.store(ns)
	if err != nil {
		return layout.Description{}, err
	}
	if d, ok := s.cfg.Chunks.Describe(ctx, ns.GetId(), key, invalidations); ok {
		return d, nil
	}
	if err := s.syncInvalidations(ctx, st, invalidations); err != nil {
		return layout.Description{}, err
	}
	d, err := s.describe(ctx, st, &kvdv1.DescribeRequest_Key{Key: []byte(key)}, describeOptions{})
	if errors.Is(err, origin.ErrNotFound) {
		return layout.Description{}, nil
	}
	return d, err
}
