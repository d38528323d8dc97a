//go:build linux

package agent

import (
	"context"
	"log/slog"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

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
	log.Info(localcache.Notice)
	return c, handle, nil
}

// lost reports whether the backend's node is gone for good, or its URL needs another namespace. Its connections
// then end, and Python's clients connect to a new backend, as they do if the agent exits.
func (b *backend) lost() bool { return b.ended.Err() != nil }
