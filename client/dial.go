package client

import (
	"context"

	"github.com/kvd-io/kvd/internal/base/tuning"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/internal/sdk/upload"
	"github.com/kvd-io/kvd/internal/sdk/write"
)

// Dial returns a Client once one node has accepted a session. It connects to each other node when
// a call first needs it. Slow, overloaded and starting nodes are retried with jittered backoff until ctx is
// done or Config.DialTimeout expires. Dial fails immediately if every endpoint refuses the
// connection or rejects the client.
//
// The Client is bound to Config.ClusterID or, if that is empty, to the cluster that the endpoints
// report. Nodes of any other cluster reject its requests. Dial returns [ErrWrongCluster] if the
// endpoints report different clusters. It waits only briefly for slow endpoints, so a mismatch
// found after Dial has returned is only logged.
//
// Unless Config.ClusterID is set, a Client of a cache namespace moves on to a successor: a cluster that
// has started at the same addresses from the lost one's state. Views keep their revision, and reads wait
// for it until their deadline. Writes in progress fail, and locks are lost. Later writes fail
// with [ErrFenced], unless the cluster had stopped cleanly with everything uploaded.
//
// Other errors are [ErrInvalid], [ErrUnavailable], [ErrIncompatible], [ErrUnknownNamespace],
// [ErrDenied] and [ErrNoRDMA].
func Dial(ctx context.Context, cfg Config) (*Client, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.WithDefaults()
	cfg.Logger = cfg.Logger.With(conn.LogSource)
	if direct := tuning.Of(&cfg).Direct; direct != nil {
		return dialDirect(ctx, cfg, direct)
	}
	cluster, err := session.Dial(ctx, cfg.sessionConfig())
	if err != nil {
		return nil, err
	}
	c := &Client{cfg: cfg, cluster: cluster, prefix: []byte(cluster.Namespace().Prefix)}
	params := tuning.Of(&cfg)
	c.records = read.NewReader(cluster, read.Config{HedgeMin: params.HedgeMin, MaxLocations: params.MaxLocations})
	c.chunks = chunk.NewReader(cluster)
	window := write.NewWindow(params.Machine)
	c.writes = write.NewSender(cluster, window, c.records)
	c.locks = lock.NewTable(cluster)
	c.uploads = upload.NewUploader(cluster, window)
	c.objects = object.NewNamespace(object.Layers{
		Cluster:   cluster,
		Records:   c.records,
		Chunks:    c.chunks,
		ReadAhead: chunk.NewBudget(cfg.ReadAheadBytes),
		Writes:    c.writes,
		Uploads:   c.uploads,
		Locks:     c.locks,
		TTL:       cfg.TTL,

		Invalidations:   params.Invalidations,
		IndexCacheBytes: params.IndexCacheBytes,
	})
	ctx, cancel := context.WithTimeout(ctx, objectCheckTimeout)
	defer cancel()
	if err := c.checkNotObject(ctx); err != nil {
		_ = c.Close()
		return nil, err
	}
	return c, nil
}
