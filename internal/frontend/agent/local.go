//go:build linux

package agent

import (
	"context"
	"fmt"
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

// clusterOperations names the operations that the local cache refuses in a namespace of computed values. A program
// that uses them expects other hosts to see the result, and has probably just been started without its endpoints.
var clusterOperations = map[op]string{
	opPut:    "put",
	opCreate: "put",
	opAppend: "append",
	opCopy:   "copy or rename",
	opAdd:    "add",
	opLock:   "lock",
	opWait:   "wait",
}

var errOnlyComputed = fmt.Errorf("%w, and the local cache keeps only the values of get_or_compute", kvd.ErrNoCluster)

// checkLocal returns an error if the request needs a cluster, and the connection has only the local cache.
func (c *conn) checkLocal() error {
	if c.backend == nil || !c.backend.settings.Local || core.IsURL(c.backend.settings.Namespace) {
		return nil
	}
	if name, ok := clusterOperations[c.req.op]; ok {
		return fmt.Errorf("%s: %w", name, errOnlyComputed)
	}
	return nil
}

// lost reports whether the backend's node is gone for good, or its URL needs another namespace. Its connections
// then end, and Python's clients connect to a new backend, as they do if the agent exits.
func (b *backend) lost() bool { return b.ended.Err() != nil }
