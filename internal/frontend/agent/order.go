//go:build linux

package agent

import (
	"cmp"
	"context"
	"strings"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// maxWriteGroups bounds the groups that a backend remembers. Forgetting one only divides its wave.
const maxWriteGroups = 1024

// writeGroups has the groups of recent bulk operations. The writes of such an operation arrive on several
// connections, so the Python client names their group with a random string.
type writeGroups struct {
	byName *gencache.Cache[string, *core.WriteGroup]
}

func newWriteGroups() writeGroups {
	return writeGroups{gencache.New[string, *core.WriteGroup](maxWriteGroups, nil)}
}

// get returns the group of a name, which it creates if necessary.
func (g writeGroups) get(name string) *core.WriteGroup {
	group := core.NewWriteGroup()
	g.byName.PutUnless(name, group, func(existing *core.WriteGroup) bool {
		group = existing
		return true
	})
	return group
}

// writeOrder responds with the items of some keys, from the oldest to the newest, or deletes them in the reverse
// order. The request's fields are a common prefix and the keys, which are separated by zero bytes. No name in an
// origin has one. Unless the client only copies the keys, the request fails if a boundary protects any.
//
// The result of a listing is a list with the kvd.Item.JoinsWave of each item in that part of the response.
func (c *conn) writeOrder(ctx context.Context) error {
	var args struct {
		Delete bool
		Copy   bool
		// Versions, if set, has the only version of each key that may be deleted, such as the one that a move
		// has copied.
		Versions []uint64
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	versions := map[string]uint64{} // zero stands for the listed version
	for i, key := range strings.Split(string(c.req.field(1)), "\x00") {
		if err := c.client.CheckBoundary([]byte(key)); err != nil && !args.Copy {
			return err
		}
		versions[key] = 0
		if i < len(args.Versions) {
			versions[key] = args.Versions[i]
		}
	}
	items, _, err := c.client.ListInWriteOrder(ctx, c.req.field(0), func(key []byte) bool {
		_, wanted := versions[string(key)]
		return wanted
	})
	if err != nil {
		return err
	}
	if args.Delete {
		return c.deleteNewestFirst(ctx, items, versions)
	}
	var joinsWave []bool
	for i, item := range items {
		c.resp.appendItem(item, nil)
		// A copy has no order to keep among files of unknown order, such as those of a dataset's upload.
		unordered := args.Copy && i > 0 && item.WriteOrder == items[i-1].WriteOrder
		joinsWave = append(joinsWave, item.JoinsWave || unordered)
		c.resp.Result = joinsWave
		if len(c.resp.buf) < partSize {
			continue
		}
		if err := c.sendPart(); err != nil {
			return err
		}
		joinsWave = nil
	}
	return nil
}

func (c *conn) deleteNewestFirst(ctx context.Context, items []kvd.Item, versions map[string]uint64) error {
	for i, item := range items {
		items[i].Version = cmp.Or(versions[string(item.Key)], item.Version)
	}
	ctx, dog := watch(ctx, "delete under", string(c.req.field(0)), c.req.timeout)
	defer dog.stop()
	err := c.client.DeleteNewestFirst(ctx, items, func(kvd.Item) { dog.items.Add(1) })
	if dog.items.Load() > 0 {
		c.resp.Unflushed = c.client.Unflushed()
	}
	if err != nil {
		return dog.explain(err)
	}
	return nil
}
