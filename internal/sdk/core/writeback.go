package core

import (
	"context"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/storage/layout"
)

// WritesBack reports whether the Client is writable and has an origin.
func (c *Client) WritesBack() bool { return c.objects.WritesBack() }

// Backlog describes all dirty writes and deletes in the Client's namespace.
func (c *Client) Backlog(ctx context.Context) (kvd.Backlog, error) { return c.objects.Backlog(ctx) }

// Flush waits until the origin has every write and delete under prefix that was acknowledged before the call.
func (c *Client) Flush(ctx context.Context, prefix []byte, progress func(kvd.Backlog)) error {
	if err := checkSize("prefix", prefix); err != nil {
		return err
	}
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

// Timeline returns the Client's timeline, which never changes. It continues Config.Timeline if that is set, and
// is otherwise empty unless [Client.WritesBack].
func (c *Client) Timeline() kvd.Timeline {
	return conn.FormatTimeline(c.objects.Info().Timeline)
}

// ListInWriteOrder returns the keys under prefix, without values, from the oldest to the newest. It is
// meant for a namespace that [Client.WritesBack]: copying them one by one in this order, or deleting them
// in the reverse, never leaves the origin with a marker that lacks the files written before it.
//
// Objects of which the cluster has no record are placed by their time in the origin, and the write IDs in
// kvd's metadata break ties. The items of a wave have the same [kvd.Item.WriteOrder], which here counts from 1.
//
// ListInWriteOrder also describes the names under prefix that the listing omits.
func (c *Client) ListInWriteOrder(ctx context.Context, prefix []byte) ([]kvd.Item, kvd.Skipped, error) {
	var skipped kvd.Skipped
	items, err := c.inWriteOrder(ctx, c.listPrefix(ctx, string(prefix), &skipped))
	return items, skipped, err
}

// OrderedByCommit makes a large new value reach the origin after all changes that precede its commit, and not
// only those that precede its [Writer]. A front end that defers commits needs it, because its program
// may open a completion marker when the data is closed, but not yet committed.
func OrderedByCommit() WriteOption { return WriteOption{orderedByCommit: true} }

// A WriteGroup is the puts of one bulk operation, which may reach the origin in any order. They still follow
// all changes that were acknowledged before the first of them began.
type WriteGroup = object.WriteGroup

// NewWriteGroup returns a group without puts.
func NewWriteGroup() *WriteGroup { return object.NewWriteGroup() }

// InGroup makes a put a member of g. All members must be written through one Client.
func InGroup(g *WriteGroup) WriteOption { return WriteOption{group: g} }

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
	// DiscardUnlessAwaited is like Discard, but returns [kvd.ErrOriginConflict] if changes of other keys wait
	// for the key. Those would reach the origin without it, even if they mark its checkpoint as complete.
	DiscardUnlessAwaited = Resolution(kvdv1.ResolveRequest_RESOLUTION_DISCARD_UNLESS_AWAITED)
)

// Resolve unblocks a key that [kvd.Backlog] reports, even while the origin is down. Unlike there, the key does not
// include [Client.Prefix]. Resolve returns [kvd.ErrNotFound] if the key has no dirty change, and requires
// permission to write.
func (c *Client) Resolve(ctx context.Context, key []byte, r Resolution) error {
	return c.objects.Resolve(ctx, slices.Concat(c.prefix, key), kvdv1.ResolveRequest_Resolution(r))
}

// A Rollback describes the changes that [Client.RollBack] discards: those under the Client's URL that have lost
// their data (see [kvd.ErrValueLost]), and all that wait for them. Its fields are:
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
//	URL     string // of a directory that contains all of their keys
type Rollback = object.Rollback

// PlanRollback describes what a rollback would discard. It requires permission to write.
func (c *Client) PlanRollback(ctx context.Context) (Rollback, error) {
	return c.objects.PlanRollback(ctx)
}

// PlanRollbackOf is like PlanRollback, but gives up the dirty changes of one key instead of the lost ones. It
// returns [kvd.ErrNotFound] if the key has none.
func (c *Client) PlanRollbackOf(ctx context.Context, key []byte) (Rollback, error) {
	return c.objects.PlanRollbackOf(ctx, append([]byte(c.Prefix()), key...))
}

// RollBack waits until the origin has a plan's earlier changes, and then discards the plan's at once, so that
// each of their keys has what the origin has. It fences the Clients whose URLs contain one of those keys,
// including this one.
//
// If the plan is outdated, as it is once a holder has returned, it discards nothing and returns [kvd.ErrConflict].
func (c *Client) RollBack(ctx context.Context, plan Rollback) error {
	return c.objects.RollBack(ctx, plan)
}

// AcknowledgeLoss ends the reports of [kvd.ErrPossibleLoss] under the Client's URL. It recovers nothing, ends no
// fence, and requires permission to write. If a loss may also concern keys outside the URL, it returns that
// error, which names the URL to use.
func (c *Client) AcknowledgeLoss(ctx context.Context) error {
	return c.objects.AcknowledgeLoss(ctx)
}

// IsWritten reports whether c has noticed that some client writes to the directory of a key with the given
// prefix. It sends no request.
func (c *Client) IsWritten(prefix string) bool {
	return c.objects.IsWritten(c.Prefix() + prefix)
}

// CheckWritten is like [Client.IsWritten], but asks the cluster.
func (c *Client) CheckWritten(ctx context.Context, prefix string) (bool, error) {
	return withReader(ctx, c, func(c *Client) (bool, error) { return c.objects.CheckWritten(ctx, c.Prefix()+prefix) })
}
