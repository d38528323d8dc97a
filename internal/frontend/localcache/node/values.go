package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

const (
	// valuesQuota is the quota that a namespace needs in order to evict. It is never reached, because the limit that
	// matters is the node's share of the disk budget, which changes while the node runs.
	valuesQuota = 1 << 50
	// The keys and records of computed values may add up to 1/recordShare of the disk budget. They are metadata, so the
	// limit on chunks does not cover them, and the engine can need several times their size to store them.
	recordShare = 8
)

// prepareValues makes a namespace of computed values ready for a user.
func (c *cache) prepareValues(ctx context.Context, namespace string) error {
	_, err := c.admin.Namespace(ctx, namespace)
	if errors.Is(err, kvd.ErrUnknownNamespace) {
		_, err = c.admin.CreateNamespace(ctx, admin.NamespaceSpec{Name: namespace, Evict: true, StorageQuota: valuesQuota})
	}
	if err != nil {
		return err
	}
	// A get of a value on a drive that is still loading would miss, and remove the value for good.
	ctx, cancel := context.WithTimeout(ctx, localcache.StartTimeout)
	defer cancel()
	if err := c.node.AwaitDiskCache(ctx); err != nil {
		return fmt.Errorf("%w: the local cache is still loading its values; try again later", kvd.ErrUnavailable)
	}
	return nil
}
