package client

import (
	"context"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/object"
)

// WritesBack reports whether the namespace is writable and has an origin.
//
// A write or delete in such a namespace returns once it is on the disks of two nodes, and is dirty until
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
// that lacks files. The cluster therefore fences every Client that was opened before a rollback of its
// namespace, or before its cluster was replaced, whether or not it has written anything: its changes and
// flushes fail with [ErrFenced] from then on. A replacement fences nobody if every cluster since the Client
// was opened has stopped cleanly, with everything uploaded and without a rollback of the namespace.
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

// Backlog describes all dirty writes and deletes. It is zero unless [Client.WritesBack].
func (c *Client) Backlog(ctx context.Context) (Backlog, error) { return c.objects.Backlog(ctx) }

// HasUnlistedWrites reports whether the current revision may lack writes or deletes, because they had not
// reached the origin when one of its prefixes was last listed. It does not consider their keys. It returns
// false unless [Client.WritesBack].
func (c *Client) HasUnlistedWrites(ctx context.Context) (bool, error) {
	return c.objects.HasUnlistedWrites(ctx)
}

// Flush waits until the origin has every write and delete under prefix that was acknowledged before the
// call. That implies waiting for the earlier ones under other prefixes. Unless [Client.WritesBack], it
// returns nil at once.
//
// If progress is not nil, Flush calls it several times per second with what it still waits for.
//
// Flush waits through an outage of the origin until ctx is done. It fails as soon as a change meets an
// obstacle that needs an operator: [ErrOriginConflict], [ErrOriginDenied], [ErrOriginFull], another
// [ErrOrigin] or [ErrValueLost]. The changes stay queued in any case. If writes may have been lost, Flush
// waits for the others and then returns [ErrPossibleLoss]. A fenced Client gets [ErrFenced] at once.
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

// Resolve unblocks a key that [Backlog] reports, even while the origin is down. It returns [ErrNotFound] if
// the key has no dirty change, and requires admin permission on the namespace.
//
// It returns [ErrInvalid] if the Client has a [Client.Prefix]: a Backlog's keys include that and other keys do
// not, and a mix-up would discard another key's writes.
func (c *Client) Resolve(ctx context.Context, key []byte, r Resolution) error {
	if len(c.prefix) > 0 {
		return fmt.Errorf("resolve: %w: the URL is only a part of namespace %s; select that by name, and give the whole key",
			ErrInvalid, c.Namespace())
	}
	return c.objects.Resolve(ctx, key, kvdv1.ResolveRequest_Resolution(r))
}

// A Rollback describes the changes that [Client.RollBack] discards: the oldest one that has lost its data
// (see [ErrValueLost]), and all later ones. Its fields are:
//
//	Changes int64 // their number; zero if none is lost
//	Bytes   int64 // their size
//	Earlier int64 // the number of earlier changes, which are kept
//	Listed  []struct {
//		Key    string
//		Delete bool
//		Size   int64 // in bytes
//		Lost   bool
//	} // the oldest 1,000, in order
type Rollback = object.Rollback

// PlanRollback describes what a rollback would discard. It requires admin permission on the namespace.
func (c *Client) PlanRollback(ctx context.Context) (Rollback, error) {
	return c.objects.PlanRollback(ctx)
}

// RollBack waits until the origin has the changes before a plan's, and then discards the plan's at once, so
// that each of their keys has what the origin has. It fences all Clients of the namespace, including this one.
//
// If the plan is outdated, as it is once a holder has returned, it discards nothing and returns [ErrConflict].
func (c *Client) RollBack(ctx context.Context, plan Rollback) error {
	return c.objects.RollBack(ctx, plan)
}
