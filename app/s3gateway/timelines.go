package s3gateway

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/syncutil"
)

// timelineRetryInterval is how often a gateway asks for the timelines while the cluster does not answer.
const timelineRetryInterval = time.Second

// A timelineTable makes a gateway count as one client that was opened when it started, although its
// clients come and go. An S3 request does not say when its job began, so after a loss of writes, only a
// restart of the gateway shows that the jobs were restarted too. See [client.Timeline].
//
// It is safe for concurrent use.
type timelineTable struct {
	mu sync.Mutex
	// byNamespace has the timeline of each writable namespace that has been opened, with any token.
	byNamespace map[string]client.Timeline
	// byToken has the timelines from when each token was first seen. They are zero until the cluster has
	// answered.
	byToken map[token]admin.Timelines
}

func newTimelineTable() *timelineTable {
	return &timelineTable{byNamespace: map[string]client.Timeline{}, byToken: map[token]admin.Timelines{}}
}

// learn records the current timelines, unless it has been called for the token before. It returns once the
// cluster has answered, or ctx is done. cfg must have the token.
func (t *timelineTable) learn(ctx context.Context, key token, cfg client.Config) {
	if !t.claim(key) {
		return
	}
	timelines, err := fetchTimelines(ctx, cfg)
	for err != nil && !errors.Is(err, client.ErrDenied) && syncutil.Sleep(ctx, timelineRetryInterval) {
		timelines, err = fetchTimelines(ctx, cfg)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if err != nil {
		delete(t.byToken, key)
		return
	}
	t.byToken[key] = timelines
}

// claim adds a token, and reports whether it is new.
func (t *timelineTable) claim(key token) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, known := t.byToken[key]; known {
		return false
	}
	t.byToken[key] = admin.Timelines{}
	return true
}

func fetchTimelines(ctx context.Context, cfg client.Config) (admin.Timelines, error) {
	a, err := admin.Dial(cfg)
	if err != nil {
		return admin.Timelines{}, err
	}
	defer func() { _ = a.Close() }()
	return a.Timelines(ctx)
}

// of returns the timeline for a new client, or "" if the client is to get the current one.
func (t *timelineTable) of(key poolKey) client.Timeline {
	t.mu.Lock()
	defer t.mu.Unlock()
	if timeline, ok := t.byNamespace[key.namespace]; ok {
		return timeline
	}
	return t.byToken[key.token].Of(key.namespace)
}

// keep records a client's timeline for all later clients of its namespace.
func (t *timelineTable) keep(namespace string, c *client.Client) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, known := t.byNamespace[namespace]; !known && c.WritesBack() {
		t.byNamespace[namespace] = c.Timeline()
	}
}
