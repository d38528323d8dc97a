package core

import (
	"cmp"
	"math/rand/v2"
	"time"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/invalidation"
	"github.com/kvd-io/kvd/internal/base/machine"
)

// Params holds the parameters that are not a user's decision. A zero field selects its default.
type Params struct {
	// RetryMin and RetryMax bound the exponential backoff between attempts.
	RetryMin, RetryMax time.Duration
	// StallTimeout is how long a READ may be outstanding before its connection is replaced.
	StallTimeout time.Duration
	// HedgeMin is the minimum time that a linearizable read waits for one voter's Raft term before it
	// also asks another voter. Over TCP, it may wait up to 20 ms longer.
	HedgeMin time.Duration
	// MaxLocations limits the number of keys whose location the client remembers. Each takes about
	// 64 bytes, allocated on demand. A negative value remembers none.
	MaxLocations int
	// IndexCacheBytes limits the blocks of listings that the client keeps, which are allocated on demand.
	// A whole index takes about 35 bytes per object. Of one that does not fit, the client keeps little
	// more than the inner blocks, which take about 2.
	IndexCacheBytes int
	// Invalidations tells a client of the local cache which keys have been written on its host.
	Invalidations *invalidation.Table
	// Machine determines the client's windows.
	Machine machine.Size
	// DerivedURL means that kvd has derived the client's URL from a path, so that the user's job may
	// also write outside it. The client then declares no directory, and its changes are ordered with
	// all others of the namespace.
	DerivedURL bool
	// Targets are the keys and directories that a single command changes, relative to the client's URL. A
	// directory is empty or ends in a slash. A change of a target declares only that, and so ties no jobs
	// together. Nor is it ordered with those of other targets, so the command must call Client.FlushTarget
	// before it makes a change that depends on it, and before it reports success.
	Targets []string

	// Jitter returns a uniform value in [0, 1) that randomizes backoff. id identifies the shard or node
	// being retried, which lets simulations be deterministic. It must be safe for concurrent use.
	Jitter func(id uint64) float64
	// Clock provides the time by which values and locations expire.
	Clock interface{ Now() time.Time }
}

// setDefaults fills in the zero fields.
func (p *Params) setDefaults() {
	p.RetryMin = cmp.Or(p.RetryMin, 2*time.Millisecond)
	p.RetryMax = cmp.Or(p.RetryMax, 200*time.Millisecond)
	p.StallTimeout = cmp.Or(p.StallTimeout, 3*time.Second)
	p.HedgeMin = cmp.Or(p.HedgeMin, time.Millisecond)
	p.MaxLocations = cmp.Or(p.MaxLocations, 1<<22)
	p.Machine = cmp.Or(p.Machine, machine.Detect())
	p.IndexCacheBytes = cmp.Or(p.IndexCacheBytes, p.Machine.IndexCacheBytes())
	if p.Jitter == nil {
		p.Jitter = func(uint64) float64 { return rand.Float64() }
	}
	if p.Clock == nil {
		p.Clock = clock.System
	}
}
