//go:build linux

package agent

import (
	"bytes"
	"context"
	"log/slog"
	"path"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/frontend/local"
)

// A localNode serves a backend that has no cluster.
type localNode struct {
	handle local.Backend

	mu        sync.Mutex
	refreshed []refresh
}

// A refresh records that a backend has listed a prefix.
type refresh struct {
	prefix   []byte
	sequence uint64 // of the local cache's invalidations, before the listing
}

// localNotice tells a job once that it has no cluster, however many URLs it opens.
var localNotice sync.Once

func (s settings) dialLocal(ctx context.Context, name string, log *slog.Logger) (*client.Client, *localNode, error) {
	var handle local.Backend
	var err error
	if s.Writable {
		handle, err = local.OpenDirect(s.Namespace, local.Options{User: name, CheckWritable: true})
	} else {
		handle, err = local.Open(ctx, s.Namespace, local.Options{User: name})
	}
	if err != nil {
		return nil, nil, err
	}
	c, err := handle.Dial(ctx, client.Config{
		DialTimeout: s.Timeout,
		CallTimeout: s.Timeout,
		ClientName:  name,
		Logger:      log,
	})
	if err != nil {
		handle.Close()
		return nil, nil, err
	}
	localNotice.Do(func() { log.Warn(local.Notice + "; set KVD_ENDPOINTS to use a cluster") })
	return c, &localNode{handle: handle}, nil
}

// lost reports whether the backend's node is gone for good. Its connections then end, and Python's clients connect to
// a new backend, as they do if the agent exits.
func (b *backend) lost() bool {
	select {
	case <-b.ready:
		return b.node != nil && b.node.handle.Lost().Err() != nil
	default:
		return false
	}
}

// refreshOnce lists a prefix in the origin, unless the backend has done so since this host last wrote there.
// Nobody else refreshes the local cache, so a new job would get the dataset of an earlier one.
func (n *localNode) refreshOnce(ctx context.Context, c *client.Client, prefix []byte) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	invalidations := n.handle.Invalidations()
	sequence := invalidations.Sequence()
	dir, _ := path.Split(string(prefix))
	for _, done := range n.refreshed {
		if bytes.HasPrefix(prefix, done.prefix) && !invalidations.InvalidatedSince(dir, done.sequence) {
			return nil
		}
	}
	n.refreshed = slices.DeleteFunc(n.refreshed, func(r refresh) bool { return bytes.Equal(r.prefix, prefix) })
	n.refreshed = append(n.refreshed, refresh{prefix: bytes.Clone(prefix), sequence: sequence})
	return nil
}
