package client

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/object"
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

// Timeline returns the Client's timeline, which never changes. It is Config.Timeline if that is set, and
// otherwise empty unless [Client.WritesBack].
func (c *Client) Timeline() Timeline { return conn.FormatTimeline(c.objects.Info().Timeline) }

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

// HasUnlistedWrites reports whether the current revision may lack writes or deletes, because they had not
// reached the origin when one of its prefixes was last listed. It returns false if nobody has written
// under the Client's URL.
func (c *Client) HasUnlistedWrites(ctx context.Context) (bool, error) {
	return c.objects.HasUnlistedWrites(ctx)
}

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
	err := c.objects.Flush(ctx, c.fullPrefix(prefix), progress)
	if err == nil && c.mayNameObject {
		return c.checkNotObject(ctx)
	}
	return err
}

// ListInWriteOrder returns the keys under prefix, without values, from the oldest to the newest. It is
// meant for a namespace that [Client.WritesBack]: copying them one by one in this order, or deleting them
// in the reverse, never leaves the origin with a marker that lacks the files written before it.
//
// Objects that were not written through the Client's cluster come first, by their time in the origin.
// Without a cluster, the write time in kvd's metadata breaks ties. Items whose order remains unknown have
// the same [Item.WriteOrder].
//
// If include is not nil, it selects the keys to return. ListInWriteOrder also describes the names under
// prefix that the listing omits, which a copy would leave behind.
func (c *Client) ListInWriteOrder(
	ctx context.Context, prefix []byte, include func(key []byte) bool,
) ([]Item, Skipped, error) {
	var skipped object.Skipped
	query := object.Query{Prefix: c.fullPrefix(prefix), Consistency: c.readOptions(nil).Consistency, Skipped: &skipped}
	items, err := c.objects.ListInWriteOrder(ctx, query, func(key []byte) bool {
		return include == nil || include(key[len(c.prefix):])
	})
	return c.itemsOf(items), Skipped(skipped), err
}

// A Resolution decides a conflict between a dirty change and the origin.
type Resolution int

const (
	// Overwrite applies the change to whatever the origin has now.
	Overwrite = Resolution(kvdv1.ResolveRequest_RESOLUTION_OVERWRITE)
	// Discard drops all dirty changes of the key, which then has the origin's value. It also works
	// for a key that is blocked for another reason, such as a name that the origin rejects.
	//
	// If the key's oldest changes have lost their data, as a copy does whose source has left the origin,
	// Discard drops only those, and the later ones are uploaded. While the origin is down, it assumes
	// that of a first change that is such a copy.
	Discard = Resolution(kvdv1.ResolveRequest_RESOLUTION_DISCARD)
)

// Resolve unblocks a key that [Backlog] reports, even while the origin is down. Unlike there, the key does not
// include [Client.Prefix]. Resolve returns [ErrNotFound] if the key has no dirty change, and requires
// permission to write.
func (c *Client) Resolve(ctx context.Context, key []byte, r Resolution) error {
	return c.objects.Resolve(ctx, c.fullPrefix(key), kvdv1.ResolveRequest_Resolution(r))
}

// A Rollback describes the changes that [Client.RollBack] discards: those under the Client's URL that have lost
// their data (see [ErrValueLost]), and all that wait for them. Its fields are:
//
//	Changes int64 // their number; zero if none is lost
//	Bytes   int64 // their size
//	Earlier int64 // the number of earlier changes of the same keys, which are kept
//	Listed  []struct {
//		Key    string
//		Delete bool
//		Size   int64 // in bytes
//		Lost   bool
//	} // the oldest 1,000, in order
type Rollback = object.Rollback

// PlanRollback describes what a rollback would discard. It requires permission to write.
func (c *Client) PlanRollback(ctx context.Context) (Rollback, error) {
	return c.objects.PlanRollback(ctx)
}

// RollBack waits until the origin has a plan's earlier changes, and then discards the plan's at once, so that
// each of their keys has what the origin has. It fences the Clients whose URLs contain one of those keys,
// including this one.
//
// If the plan is outdated, as it is once a holder has returned, it discards nothing and returns [ErrConflict].
func (c *Client) RollBack(ctx context.Context, plan Rollback) error {
	return c.objects.RollBack(ctx, plan)
}

// AcknowledgeLoss ends the reports of [ErrPossibleLoss] under the Client's URL. It recovers nothing, ends no
// fence, and requires permission to write. If a loss may also concern keys outside the URL, it returns that
// error, which names the URL to use.
func (c *Client) AcknowledgeLoss(ctx context.Context) error { return c.objects.AcknowledgeLoss(ctx) }
