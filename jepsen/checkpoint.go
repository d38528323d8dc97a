package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// maxCheckpointRate limits the operations per second of the checkpoint workload, so that the origin
// keeps up between faults.
const maxCheckpointRate = 150

// requestLifetime is how long the nodes assume that a request to the origin can be delayed, at a tempo
// of 1. It exceeds the longest pause of a node.
const requestLifetime = 7 * time.Second

func (f *flags) writesBack() bool { return f.workload == "checkpoint" || f.pieces }

// serveBucket gives each node, and the spare, its own server for one bucket, and records every
// change of that bucket in the history. The history must have been created.
func (r *run) serveBucket() error {
	if !r.f.writesBack() {
		return nil
	}
	bucket := &s3test.Memory{}
	bucket.Watch(func(key string) {
		if strings.HasPrefix(key, layout.UploadDir) || strings.HasPrefix(key, layout.MarkDir) || r.deleting.Load() {
			return
		}
		now := worker.Now()
		op := &history.Op{
			ID:      r.ids.Add(1),
			Process: -1,
			Kind:    history.Arrive,
			Key:     key,
			Call:    now,
			Return:  now,
			Outcome: history.OK,
		}
		if obj, ok := bucket.Get(key); ok && op.Composed() {
			worker.IdentifyComposed(op, metadataOf(obj), obj.Bytes())
		} else if ok {
			op.Got, op.Corruption = worker.Identify(obj.Bytes())
		}
		r.rec.Op(op)
	})
	r.origins = map[uint64]*s3test.Server{}
	for _, n := range r.env.Nodes {
		l, err := n.ListenLocal()
		if err != nil {
			return err
		}
		r.origins[n.ID] = s3test.Serve(l, map[string]s3test.Bucket{"origin": bucket})
		n.AddFlags("--store", r.origins[n.ID].BucketURL("origin"))
		n.AddFlags("--origin-request-lifetime", time.Duration(float64(requestLifetime)/r.f.tempo).String())
	}
	return nil
}

// flush waits for the origin after the faults have ended, which can take longer than an operation may.
func (r *run) flush(ctx context.Context, p *process) error {
	if !r.f.writesBack() {
		return nil
	}
	for {
		op := p.do(&history.Op{Kind: history.Flush}, false)
		if op.Outcome == history.OK {
			return nil
		}
		if !syncutil.Sleep(ctx, 250*time.Millisecond) {
			return fmt.Errorf("the origin does not catch up: %s", op.Err)
		}
	}
}
