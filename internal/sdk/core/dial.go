package core

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/internal/sdk/blob"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/internal/sdk/write"
)

// Dial returns a Client once one node has accepted a session.
func Dial(ctx context.Context, cfg Config) (*Client, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.WithDefaults()
	cfg.Logger = cfg.Logger.With(conn.LogSource)
	if cfg.Direct != nil {
		return dialDirect(ctx, cfg)
	}
	return dialCluster(ctx, cfg)
}

func dialCluster(ctx context.Context, cfg Config) (*Client, error) {
	cluster, err := session.Dial(ctx, cfg.sessionConfig())
	if err != nil {
		return nil, err
	}
	if err := cfg.checkEndpoint(cluster.Namespace()); err != nil {
		_ = cluster.Close()
		return nil, err
	}
	records := read.NewReader(cluster, read.Config{HedgeMin: cfg.HedgeMin, MaxLocations: cfg.MaxLocations})
	window := write.NewWindow(cfg.Machine)
	locks := lock.NewTable(cluster)
	layers := object.Layers{
		Cluster:         cluster,
		Records:         records,
		Chunks:          chunk.NewReader(cluster),
		ReadAhead:       chunk.NewBudget(cfg.ReadAheadBytes),
		Writes:          write.NewSender(cluster, window, records),
		Owners:          chunk.NewOwners(cluster, window),
		Blobs:           blob.NewClient(cluster, window),
		Locks:           locks,
		Reservations:    lock.NewReservations(locks),
		MaxAge:          cfg.MaxAge,
		Invalidations:   cfg.Invalidations,
		IndexCacheBytes: cfg.IndexCacheBytes,
	}
	c := &Client{
		cfg:     cfg,
		objects: object.NewNamespace(layers),
		backend: &clusterBackend{Layers: layers, replacement: newReplacement()},
		prefix:  []byte(cluster.Namespace().Prefix),
	}
	ctx, cancel := context.WithTimeout(ctx, objectCheckTimeout)
	defer cancel()
	if err := c.checkNotObject(ctx); err != nil {
		_ = c.Close()
		return nil, err
	}
	return c, nil
}

// clusterBackend is the backend of a Client that has sessions with nodes. The local cache is a cluster too.
type clusterBackend struct {
	object.Layers
	replacement *replacement
}

func (b *clusterBackend) layers() (*object.Layers, error) { return &b.Layers, nil }

func (*clusterBackend) connect(ctx context.Context, view *Client) (*Client, error) {
	return view.reader(ctx)
}

func (*clusterBackend) connected(view *Client) *Client { return view.latest() }

func (b *clusterBackend) awaitCredentials() { b.Cluster.Renewal().Enable() }

func (b *clusterBackend) close() error {
	b.Locks.Close()
	return errors.Join(b.Cluster.Close(), b.replacement.close())
}
