package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// callAndDiagnose calls f at addr and returns ErrNoLeader if the node is responsive but the shard's
// leader is not. A node waiting for a leader times out just as a hung node does, so a slow call
// triggers a status request to distinguish the two.
func (a *Admin) callAndDiagnose(ctx context.Context, addr string, shard uint32, f func(ctx context.Context, r *remote) error) error {
	var status *kvdv1.StatusResponse // set only if the call is slow and the node responds
	err := a.call(ctx, addr, func(ctx context.Context, r *remote) error {
		statusCtx, cancel := context.WithCancel(ctx)
		var wg sync.WaitGroup
		wg.Go(func() {
			end, _ := ctx.Deadline() // always set by call
			late := time.NewTimer(time.Until(end) / 2)
			defer late.Stop()
			select {
			case <-late.C:
				status, _ = a.fetchStatus(statusCtx, addr)
			case <-statusCtx.Done():
			}
		})
		err := f(ctx, r)
		cancel()
		wg.Wait()
		return err
	})
	var e *rpcError
	if !errors.As(err, &e) || !errors.Is(err, ErrUnavailable) {
		return err
	}
	text := ""
	switch {
	case reasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_LEADER && leaderHint(err) == 0:
		text = e.text
	case e.late && status != nil:
		text = fmt.Sprintf("node at %s: %s", addr, describeLeaderWait(status, shard))
	default:
		return err
	}
	return &rpcError{class: ErrNoLeader, detail: e.detail, text: text, ambiguous: e.ambiguous}
}

// describeLeaderWait uses a node's status to explain why a request to the shard's leader timed out.
func describeLeaderWait(status *kvdv1.StatusResponse, shard uint32) string {
	group := fmt.Sprintf("shard %d", shard)
	if shard == 0 {
		group = "the meta group"
	}
	i := slices.IndexFunc(status.GetShards(), func(s *kvdv1.ShardStatus) bool { return s.GetShard() == shard })
	if i < 0 { // no replica, or the caller may not see it
		return "timed out waiting for the leader of " + group
	}
	switch leader := status.GetShards()[i].GetLeaderNode(); leader {
	case 0:
		return fmt.Sprintf("no known leader for %s", group)
	case status.GetNodeId():
		return fmt.Sprintf("request timed out on the leader of %s; check that it can reach the other nodes", group)
	default:
		return fmt.Sprintf("timed out waiting for node %d, the last known leader of %s", leader, group)
	}
}
