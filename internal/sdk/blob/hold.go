package blob

import (
	"context"
	"errors"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// announcementsPerGrace is the grace period divided by the time after which the reader of a value in pieces
// announces itself. The server's package sweeper waits three times as long.
const announcementsPerGrace = 60

// Hold keeps a value readable until ctx is done, even if its key is overwritten or deleted. The
// value must have been its key's current value a moment ago. grace is how long the cluster keeps a
// replaced value without a hold, so Hold sends no request during the first half of that time.
// The exception is a value in pieces, which the cluster drops sooner if it needs the room and knows
// of no reader.
//
// Hold does not block and reports no errors. If the hold expires, reads find the chunks missing.
func (c *Client) Hold(ctx context.Context, key []byte, id layout.ValueID, grace time.Duration) {
	if grace <= 0 {
		return
	}
	delay := grace / 2
	if id.InPieces() {
		delay = grace / announcementsPerGrace
	}
	timer := time.AfterFunc(delay, func() {
		value := &kvdv1.BlobRequest{NamespaceId: c.Namespace, Key: key, Id: id[:]}
		for {
			resp, err := call(ctx, c, id.Shard(), kvdv1.BlobsClient.HoldValue, value)
			if errors.Is(err, kvd.ErrClosed) || resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED {
				return
			}
			wait := grace / 16
			if err == nil {
				wait = time.Duration(resp.GetTtlMs()) * time.Millisecond / 4
			}
			if !syncutil.Sleep(ctx, wait) {
				return
			}
		}
	})
	context.AfterFunc(ctx, func() { timer.Stop() })
}
