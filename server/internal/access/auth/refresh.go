package auth

import (
	"context"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"
)

const (
	// refreshTimeout is short, so that the client of a partitioned node has time to try another.
	refreshTimeout = time.Second
	// refreshInterval is the least time between the starts of two refreshes.
	refreshInterval = 10 * time.Millisecond
)

// A Refresher brings the node's tokens up to date before the node denies a request. Anyone can
// send such a request, so it limits the load on the meta group's leader: one refresh runs at a time,
// and serves all callers that were waiting when it started. It is safe for concurrent use.
type Refresher struct {
	freshness Freshness
	limiter   *rate.Limiter
	started   atomic.Uint64 // the number of the last refresh that has started

	running   *semaphore.Weighted // held during a refresh; guards succeeded
	succeeded uint64              // the number of the last refresh that has succeeded
}

// NewRefresher returns a Refresher that calls freshness.RefreshTokens.
func NewRefresher(freshness Freshness) *Refresher {
	return &Refresher{
		freshness: freshness,
		limiter:   rate.NewLimiter(rate.Every(refreshInterval), 1),
		running:   semaphore.NewWeighted(1),
	}
}

// Refresh waits until the node has every token that was created before the call. It fails if that
// takes more than a second.
func (r *Refresher) Refresh(ctx context.Context) error {
	deadline := time.Now().Add(refreshTimeout)
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	// A refresh that is already running may have asked the leader before the token was created.
	needed := r.started.Load() + 1
	if err := r.running.Acquire(ctx, 1); err != nil {
		return err
	}
	defer r.running.Release(1)
	if r.succeeded >= needed {
		return nil
	}
	// The refresh serves other callers too, so this caller's headers and cancellation must not affect it.
	shared, cancelShared := context.WithDeadline(context.Background(), deadline)
	defer cancelShared()
	if err := r.limiter.Wait(shared); err != nil {
		return err
	}
	number := r.started.Add(1)
	if err := r.freshness.RefreshTokens(shared); err != nil {
		return err
	}
	r.succeeded = number
	return nil
}
