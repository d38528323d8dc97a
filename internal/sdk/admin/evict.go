package admin

import (
	"context"
	"errors"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// evictTimeout exceeds the time for which a node waits for the others during an eviction.
const evictTimeout = 90 * time.Second

// EvictOptions configures [Client.Evict].
type EvictOptions struct {
	// Force allows emptying the cache of a namespace that is wider than the URL. Without it, Evict
	// then does nothing, and returns [kvd.ErrInvalid].
	Force bool
}

// Evict removes all versions of the objects at or under a URL from the memory and the disk tier of every node. A
// namespace's name stands for its origin. Evict empties the whole cache of each namespace that overlaps the URL,
// and returns their origins. Revisions, tags and writes that await upload stay. It does not need the bucket.
//
// It requires write permission, and leaves out the namespaces in which the caller has no right at all. If some
// nodes may still have the data, the error names them and matches [kvd.ErrUnavailable].
func (a *Client) Evict(ctx context.Context, url string, opts EvictOptions) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*evictTimeout)
	defer cancel()
	// This finds a node that answers, without waiting as long as an eviction may take.
	finding, cancelFinding := context.WithTimeout(ctx, a.cfg.CallTimeout)
	defer cancelFinding()
	if _, err := a.Namespaces(finding); err != nil {
		return nil, fmt.Errorf("evict: %w", err)
	}
	var resp *kvdv1.EvictURLResponse
	err := a.callOnce(ctx, "evict", 0, evictTimeout, func(ctx context.Context, r *conn.Remote) (err error) {
		resp, err = r.Cluster.EvictURL(ctx, &kvdv1.EvictURLRequest{Url: url, Force: opts.Force})
		return conn.Idempotent(conn.FromRPC(r.Addr, err))
	})
	var failures []error
	for _, failure := range resp.GetFailures() {
		failures = append(failures, errors.New(failure))
	}
	if len(failures) > 0 {
		return nil, fmt.Errorf("evict: %w: these may still have the data; repair or remove them, and evict again:\n%w",
			kvd.ErrUnavailable, errors.Join(failures...))
	}
	return resp.GetOrigins(), err
}
