//go:build linux

package agent

import (
	"context"
	"log/slog"
	"sync"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// localNotice tells a job once that it has no cluster, however many URLs it opens.
var localNotice sync.Once

func (s settings) dialLocal(
	ctx context.Context, name string, log *slog.Logger,
) (*core.Client, localcache.Backend, error) {
	c, handle, err := localcache.Dial(ctx, core.Config{Config: kvd.Config{
		Namespace:   s.Namespace,
		Writable:    s.Writable,
		DialTimeout: s.Timeout,
		CallTimeout: s.Timeout,
		ClientName:  name,
		Logger:      log,
	}})
	if err != nil {
		return nil, nil, err
	}
	localNotice.Do(func() { log.Warn(localcache.Notice + "; set KVD_ENDPOINTS to use a cluster") })
	return c, handle, nil
}

// lost reports whether the backend's node is gone for good, or its token needs another namespace. Its connections
// then end, and Python's clients connect to a new backend, as they do if the agent exits.
func (b *backend) lost() bool { return b.ended.Err() != nil }
