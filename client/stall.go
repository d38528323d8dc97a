package client

import (
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// stallAfter is how long an abandoned batch may remain in flight before its connection counts as
// stalled. It is below attemptTimeout so that the flag is set by the time a get retries.
const stallAfter = attemptTimeout * 4 / 5

var errStalled = fmt.Errorf("connection stalled: %w", ErrUnavailable)

// drainAbandonedBatch waits for an n-byte batch that no get is watching. While the batch is
// overdue, the session is marked stalled so that gets avoid it. A lost response would block the
// read queue forever, so after Config.StallTimeout the session is failed; closing its connection
// then completes the batch.
func (s *session) drainAbandonedBatch(b *rdma.Batch, n int) {
	ctx := context.Background()
	transfer := time.Duration(n) * time.Second / minBandwidth
	if b.Wait(ctx, stallAfter+transfer) {
		return
	}
	s.stalled.Add(1)
	defer s.stalled.Add(-1)
	limit := s.c.cfg.StallTimeout
	if !b.Wait(ctx, limit+transfer) {
		s.fail(fmt.Errorf("%w: READ from node %d did not complete within %v", errStalled, s.nodeID, limit))
		b.Wait(ctx, 0)
	}
}

// readBytes returns the total size of reads. It must be called before they are posted.
func readBytes(reads []rdma.Read) (n int) {
	for i := range reads {
		n += len(reads[i].Dst)
	}
	return n
}
