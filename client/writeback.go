package client

import (
	"context"

	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/storage/layout"
)

// WritesBack reports whether the Client is writable and has an origin.
//
// A write or delete of such a Client returns once it is on the disks of two nodes, and is dirty until
// the cluster has repeated it in the origin. It takes effect there only after all that were acknowledged before it
// began, except for logs (see [AsLog]). It replaces whatever the origin has, unless it has a condition,
// appends, or has waited for more than ten minutes. Nor does it replace an object that kvd has written
// without this cluster, unless that is known to be older. Keys must be relative paths, and values cannot
// expire. At the namespace's dirty limit, writes wait for the origin and then fail with [ErrDirtyLimit].
// The Client logs a warning once a minute while its writes wait, or while uploads are blocked.
//
// A Client that opens a URL declares that as its directory. Changes are ordered only if the directory of one
// writer contains that of the other, so open one that has all of a job's checkpoints, and no other job's.
// A new value above 1 MiB begins when its [Writer] is created, so create a completion file of that size last.
func (c *Client) WritesBack() bool { return c.objects.WritesBack() }

// A Timeline identifies the history of a namespace that [Client.WritesBack], as of when a Client was
// opened. It is an opaque ASCII string of at most [MaxTimelineSize] bytes.
//
// A job must not go on after acknowledged writes were lost, because it would mark a checkpoint as complete
// that lacks files. The cluster therefore fences every Client that was opened before a rollback discarded a
// key under its URL, or before its cluster was replaced, whether or not it has written anything: its changes
// fail with [ErrFenced] from then on. A replacement fences nobody if every cluster since the Client was opened
// has stopped cleanly, with everything uploaded.
type Timeline = conn.Timeline

// MaxTimelineSize is the length in bytes of the longest [Timeline].
const MaxTimelineSize = 128

// Backlog describes writes and deletes that the origin does not have yet. Its fields are:
//
//	Changes    int64         // the number of writes and deletes
//	Bytes      int64         // their size
//	SentBytes  int64         // the part of Bytes that has been sent ahead as parts of large values
//	Age        time.Duration // of the oldest
//	Limit      int64         // the namespace's dirty limit, in bytes
//	BlockedKey string        // the key of the oldest change that is failing
//	Err        error         // why it fails, or nil
//	Loss       error         // an [ErrPossibleLoss] that has not been acknowledged, or nil
//
// Two more describe the namespace's whole life:
//
//	Replaced     int64  // objects of other programs that it has overwritten or deleted in the origin
//	LastReplaced string // the key of the latest
type Backlog = conn.Backlog

// Backlog describes all dirty writes and deletes in the Client's namespace.
func (c *Client) Backlog(ctx context.Context) (Backlog, error) { return c.objects.Backlog(ctx) }

// Flush waits until the origin has every write and delete under prefix that was acknowledged before the
// call. That includes those of other clients, whatever their grants, so the Client need not be writable.
// Without an origin, or at a revision, it returns nil at once.
//
// If progress is not nil, Flush calls it several times per second with what it still waits for.
//
// Flush waits through an outage of the origin until ctx is done. It fails as soon as a change meets an
// obstacle that needs an operator: [ErrOriginConflict], [ErrOriginDenied], [ErrOriginFull], another
// [ErrOrigin] or [ErrValueLost]. The changes stay queued in any case.
//
// If writes under prefix were lost since the Client was opened, Flush returns [ErrFenced] at once. For an
// earlier loss that has not been acknowledged, it waits for the other changes and then returns
// [ErrPossibleLoss]. With Config.Writable it ignores earlier rollbacks, so that a job can restart unattended.
func (c *Client) Flush(ctx context.Context, prefix []byte, progress func(Backlog)) error {
	if err := c.objects.Flush(ctx, c.fullPrefix(prefix), progress); err != nil {
		return err
	}
	// Dial accepts the URL of an object that it does not find, as after a rollback or a dirty delete. Only a
	// writer has declared that its URL is a directory.
	key, mayBeObject := c.objectKey()
	if !mayBeObject || len(prefix) > 0 || c.cfg.Writable {
		return nil
	}
	return c.objects.Flush(ctx, []byte(layout.ExactPrefix(string(key))), progress)
}
