// Package admin is the Go client for administering a kvd cluster: status, namespaces, tokens,
// membership, and backup and restore. Programs outside kvd run "kvctl -o json" instead.
package admin

import (
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Client administers one cluster. It needs no namespace or session, so it can inspect a cluster
// that is unable to serve data. It is safe for concurrent use.
type Client struct {
	cfg     core.Config
	pool    *conn.Pool
	leaders shardLeaders
	onWait  func(WaitInfo) // may be nil
	mu      struct {
		sync.Mutex
		members map[uint64]string // addresses by node ID
	}
}

// Dial returns a Client that connects on first use. Settings that concern only reads or a namespace
// are ignored.
//
// The Client is bound to cfg.ClusterID or, if that is empty, to the cluster that the endpoints
// report on the first call. A call that reaches another cluster has no effect and fails with
// [kvd.ErrWrongCluster].
func Dial(cfg kvd.Config) (*Client, error) {
	full := core.Config{Config: cfg}
	if err := full.Validate(); err != nil {
		return nil, err
	}
	full = full.WithDefaults()
	poolConfig := full.ConnConfig()
	poolConfig.Logger = full.Logger.With(conn.LogSource)
	p, err := conn.NewPool(poolConfig)
	if err != nil {
		return nil, err
	}
	a := &Client{cfg: full, pool: p}
	a.mu.members = make(map[uint64]string)
	return a, nil
}

// Close closes the Client's connections.
func (a *Client) Close() error {
	a.pool.Close()
	return nil
}

func (a *Client) withDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, a.cfg.CallTimeout)
}

// addresses returns the configured endpoints followed by the addresses of known members.
func (a *Client) addresses() []string {
	list := slices.Clone(a.cfg.Endpoints)
	a.mu.Lock()
	for _, id := range slices.Sorted(maps.Keys(a.mu.members)) {
		list = append(list, a.mu.members[id])
	}
	a.mu.Unlock()
	seen := make(map[string]bool)
	return slices.DeleteFunc(list, func(addr string) bool {
		if seen[addr] {
			return true
		}
		seen[addr] = true
		return false
	})
}
