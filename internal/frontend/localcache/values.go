package localcache

import (
	"context"
	"fmt"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
)

// ValuesService is the [Store.Service] of the cache that keeps computed values. The values have a cache of their own
// because they need no origin, and because no other build has to take over tags from a copy of their records.
//
// The values outlast a reboot, unless KVD_CACHE_DIR is on a network file system. They are not synced, so a crash can
// lose the newest ones. While no program uses them, a cache of files may delete them to make room.
const ValuesService = "computed values"

// openValues is like [Open] for the name of a namespace that evicts. The cache creates the namespace if necessary.
func openValues(ctx context.Context, namespace string, opts Options) (*Handle, error) {
	if err := objecturl.CheckName(namespace); err != nil {
		return nil, fmt.Errorf("%w namespace: %w", kvd.ErrInvalid, err)
	}
	if namespace == "" || namespace == "default" {
		return nil, fmt.Errorf("%w, and the default namespace cannot evict values; choose another namespace",
			kvd.ErrNoCluster)
	}
	h := &Handle{namespace: namespace}
	if err := h.connect(ctx, Store{Service: ValuesService, Namespace: namespace}, opts); err != nil {
		return nil, err
	}
	return h, nil
}
