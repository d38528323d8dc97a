package client

import (
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/stack"
)

func init() {
	stack.Of = func(c any) stack.Layers { return c.(*Client).layers() }
	stack.View = func(c any, objects *object.Namespace) any {
		view := *c.(*Client)
		view.objects = objects
		return &view
	}
	stack.Items = func(c any, items []object.Item) any { return c.(*Client).itemsOf(items) }
	stack.OrderedByCommit = func() any { return WriteOption{orderedByCommit: true} }
	stack.Reserved = func(r *lock.Reservation) any {
		option := IfAbsent()
		option.reservation = r
		return option
	}
}

func (c *Client) layers() stack.Layers {
	if c.direct != nil {
		return stack.Layers{Objects: c.objects, Direct: c.direct}
	}
	return stack.Layers{
		Cluster: c.cluster,
		Records: c.records,
		Chunks:  c.chunks,
		Locks:   c.locks,
		Objects: c.objects,
		Prefix:  c.prefix,
	}
}
