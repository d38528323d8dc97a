package s3gateway

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// timelineRetryInterval is how often a new gateway asks for its timeline while the cluster does not answer.
const timelineRetryInterval = time.Second

// A sharedTimeline makes a gateway count as one client that was opened when it first reached the cluster,
// although its clients come and go. An S3 request does not say when its job began, so after the loss of a
// cluster or a namespace, only a restart of the gateway shows that the jobs were restarted too. See
// [admin.Client.GatewayTimeline].
//
// It is safe for concurrent use.
type sharedTimeline struct {
	first atomic.Pointer[kvd.Timeline]
}

// get returns the timeline for a new client. It asks the cluster if no call has succeeded yet.
func (t *sharedTimeline) get(ctx context.Context, cfg core.Config) (kvd.Timeline, error) {
	if first := t.first.Load(); first != nil {
		return *first, nil
	}
	a, err := admin.Dial(cfg.Config)
	if err != nil {
		return "", err
	}
	defer func() { _ = a.Close() }()
	timeline, err := a.GatewayTimeline(ctx)
	if err != nil {
		return "", err
	}
	t.first.CompareAndSwap(nil, new(kvd.Timeline(timeline)))
	return *t.first.Load(), nil
}

// learn calls get until the cluster has answered, or ctx is done.
func (t *sharedTimeline) learn(ctx context.Context, cfg core.Config) {
	for {
		_, err := t.get(ctx, cfg)
		if err == nil || !syncutil.Sleep(ctx, timelineRetryInterval) {
			return
		}
	}
}
