// Package stack gives packages diag and frontend the layers behind a client.Client without
// exporting them.
package stack

import (
	"context"
	"slices"

	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// Package client sets these functions when it is initialized. Its types appear as any, because it
// imports this package.
var (
	// Of returns a client's layers.
	Of func(client any) Layers
	// View returns a view of a client that has other objects.
	View func(client any, objects *object.Namespace) any
	// Items converts listed items to a []client.Item.
	Items func(client any, items []object.Item) any
	// OrderedByCommit returns the client.WriteOption of that name in package frontend.
	OrderedByCommit func() any
	// Reserved returns the client.WriteOption for the put of a reserved key.
	Reserved func(*lock.Reservation) any
)

// Layers holds the parts of a client. A direct client, which writes to the origin itself, has only
// Objects and Direct.
type Layers struct {
	Cluster *session.Cluster
	Records *read.Reader
	Chunks  *chunk.Reader
	Locks   *lock.Table
	Objects *object.Namespace
	Prefix  []byte // what the client puts before each key
	Direct  Direct
}

// Direct is what a direct client has in place of a cluster.
type Direct interface {
	// Cache returns the layers of a client of the local cache, which it dials if necessary.
	Cache(context.Context) (Layers, error)
	// DialedCache is like Cache, but returns false instead of dialing.
	DialedCache() (Layers, bool)
	// AwaitCredentials makes later calls wait for expired credentials to be renewed.
	AwaitCredentials()
}

// Connect returns the layers that have the client's sessions with nodes.
func (l Layers) Connect(ctx context.Context) (Layers, error) {
	if l.Direct != nil {
		return l.Direct.Cache(ctx)
	}
	return l, nil
}

// Connected is like Connect, but returns false instead of dialing.
func (l Layers) Connected() (Layers, bool) {
	if l.Direct != nil {
		return l.Direct.DialedCache()
	}
	return l, true
}

// Key returns one of the client's keys as one of the namespace's. An empty key stays empty, and so
// invalid.
func (l Layers) Key(key []byte) []byte {
	if len(key) == 0 {
		return key
	}
	return slices.Concat(l.Prefix, key)
}
