package jobsim

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// The bucket has a directory for each namespace under dataDir, and the cluster's state under
// stateDir.
const (
	storeName = "bucket"
	dataDir   = "data"
	stateDir  = "state"
)

func urlOf(dir string) string { return "s3://" + storeName + "/" + dataDir + "/" + dir + "/" }

type bucketProblem string

const (
	slow    bucketProblem = "is slow"
	down    bucketProblem = "is down"
	silent  bucketProblem = "does not answer"
	expired bucketProblem = "refuses expired credentials"

	slowLatency = 1500 * time.Millisecond
)

// A bucket is the object store, with its faults.
type bucket struct {
	*s3test.Memory
	latency, timePerKiB time.Duration

	mu        sync.Mutex
	faults    []*bucketFault
	deniedDir string // where no data may be written; empty if there is none
}

func newBucket(sc scenario, l *ledger) *bucket {
	b := &bucket{Memory: &s3test.Memory{}, latency: sc.latency, timePerKiB: sc.timePerKiB}
	if sc.versioned {
		b.KeepVersions()
	}
	b.Watch(func(key string) {
		b.Expire(key) // Only the delete markers matter, and old checkpoints would fill the memory.
		for _, j := range sc.jobSpecs {
			if file, ok := strings.CutPrefix(key, j.objectOf(j.name+"/")); ok {
				data := b.Contents(key)
				l.bucketChanged(j, j.name+"/"+file, data, data != nil)
			}
		}
	})
	return b
}

func (b *bucket) inject(f *bucketFault) (end func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.faults = append(b.faults, f)
	return func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.faults = slices.DeleteFunc(b.faults, func(other *bucketFault) bool { return other == f })
	}
}

// objectOf returns the name in the bucket of one of the job's keys.
func (j jobSpec) objectOf(key string) string { return dataDir + "/" + j.dir + "/" + key }

func (b *bucket) setDeniedDir(dir string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.deniedDir = dir
}

func (b *bucket) denies(key string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.deniedDir != "" && contains(b.deniedDir, key)
}

func (b *bucket) problemOf(key string) bucketProblem {
	dir, _, _ := strings.Cut(key, "/")
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, f := range b.faults {
		if slices.Contains(f.dirs, dir) {
			return f.problem
		}
	}
	return ""
}

// routeFor returns the way by which a process reaches the bucket, until alive ends. A request takes
// effect halfway through its latency, so its sender may never learn that it did.
func (b *bucket) routeFor(alive context.Context) s3test.Route {
	return func(ctx context.Context, r s3test.Request, serve func() error) error {
		latency := b.latency
		switch b.problemOf(r.Key) {
		case slow:
			latency = slowLatency
		case down:
			return origin.Answered(origin.ErrUnavailable)
		case expired:
			return origin.Answered(fmt.Errorf("%w: the token has expired", origin.ErrDenied))
		case silent:
			<-ctx.Done()
		}
		if r.Size > 0 && b.denies(r.Key) {
			return origin.Answered(fmt.Errorf("%w: the bucket's policy forbids it", origin.ErrDenied))
		}
		transfer := time.Duration(r.Size>>10) * b.timePerKiB
		if !syncutil.Sleep(ctx, transfer+latency/2) || ctx.Err() != nil {
			return ctx.Err()
		}
		if alive.Err() != nil {
			return origin.Answered(origin.ErrUnavailable)
		}
		err := serve()
		if !syncutil.Sleep(ctx, latency/2) {
			return ctx.Err()
		}
		return err
	}
}
