// Package drain decides when a node that is being drained is safe to stop. The cluster moves leaders and
// replicas by itself; this package only polls it.
//
// It is not enough that the node has nothing left to move. Every Raft group in which it still votes
// must have a quorum without it, and every acknowledged write must have a copy elsewhere.
package drain

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

const pollInterval = 300 * time.Millisecond

// ErrNotSafe means that stopping the node would lose a quorum, and that waiting will not change that.
var ErrNotSafe = errors.New("it is not safe")

// A Goal is what the operator wants to do with the node.
type Goal int

// The goals of a drain.
const (
	Stop    Goal = iota // it gives up its leaders and replicas, and remains a member
	Restart             // it gives up only its leaders
	Remove              // it gives up everything, and leaves the cluster
)

// Cluster is the part of [admin.Client] that a drain polls.
type Cluster interface {
	Members(context.Context) ([]*kvdv1.MemberStatus, error)
	Shards(ctx context.Context, shards ...uint32) ([]admin.NodeShards, error)
	Report(context.Context) (admin.ClusterReport, error)
	Namespaces(context.Context) ([]admin.Namespace, error)
	Rebalance(ctx context.Context, dryRun bool) (*kvdv1.RebalanceResponse, error)
}

// An Observer is told about each poll that does not end the drain.
type Observer interface {
	Waiting(Remaining)
	PollFailed(error)
}

// Options are the arguments of [Wait]. All are required.
type Options struct {
	Node        uint64
	Goal        Goal
	Timeout     time.Duration
	PollTimeout time.Duration
	Observer    Observer
}

// Wait returns nil once the node is safe to stop. If the timeout expires first, its error says what the
// node still has, and matches [kvd.ErrUnavailable], or says why the last poll failed.
func Wait(ctx context.Context, cluster Cluster, opts Options) error {
	limited, cancel := context.WithTimeout(ctx, opts.Timeout)
	defer cancel()
	p := poller{cluster: cluster, node: opts.Node, goal: opts.Goal, timeout: opts.PollTimeout, writes: earlierWrites{}}

	var timeoutErr error // what to return if there is no time for another poll
	// The first poll ignores the timeout, so that even a short wait reports the node's state.
	for pollCtx := ctx; ; pollCtx = limited {
		left, err := p.poll(pollCtx)
		switch {
		case errors.Is(err, ErrNotSafe):
			return err
		case err == nil && left.IsEmpty():
			return nil
		case err == nil:
			opts.Observer.Waiting(left)
			timeoutErr = fmt.Errorf("%w: node %d still has %s%s; the drain continues; see kvctl cluster members for "+
				"progress and kvctl cluster health for problems", kvd.ErrUnavailable, opts.Node, left, left.Why())
		case pollCtx.Err() == nil: // a poll that was cut short says nothing about the cluster
			opts.Observer.PollFailed(err)
			timeoutErr = fmt.Errorf("failed to check whether node %d is drained: %w", opts.Node, err)
		}
		if !syncutil.Sleep(limited, pollInterval) {
			return cmp.Or(ctx.Err(), timeoutErr)
		}
	}
}
