package core

import (
	"context"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/revision"
)

// Client reads and writes one namespace.
type Client struct {
	cfg     Config
	objects *object.Namespace
	backend backend

	prefix   []byte               // see Prefix
	revision *revision.Snapshot   // nil unless the Client is a view of one
	files    []*revision.Snapshot // the revisions that AtFile has read for a view
}

// A backend owns what a Client and its views are connected to. It is a clusterBackend or a directBackend.
type backend interface {
	// layers returns the protocols of the Client's cluster, or object.ErrNeedsCluster.
	layers() (*object.Layers, error)
	// connect returns the Client that sends a view's requests to nodes. It dials that one if necessary,
	// whereas connected returns nil.
	connect(ctx context.Context, view *Client) (*Client, error)
	connected(view *Client) *Client
	awaitCredentials()
	stats() kvd.Stats
	close() error
}

// Close releases all locks and closes all connections.
func (c *Client) Close() error {
	if c.revision != nil {
		return nil // a view does not own the connections
	}
	return c.backend.close()
}

// connect returns the Client that has c's sessions with nodes, which is c unless that is direct or replaced.
func (c *Client) connect(ctx context.Context) (*Client, error) { return c.backend.connect(ctx, c) }

// connectOrigin is like connect, for an operation that needs the namespace to have an origin.
func (c *Client) connectOrigin(ctx context.Context, op string) (*Client, object.Origin, error) {
	c, err := c.connect(ctx)
	if err != nil {
		return nil, object.Origin{}, err
	}
	origin, err := c.objects.Origin(op)
	return c, origin, err
}

// connected is like connect, but returns nil instead of dialing.
func (c *Client) connected() *Client { return c.backend.connected(c) }

// Origin returns the URL that the namespace caches, which ends in a slash, or "" if it is replicated.
func (c *Client) Origin() string { return c.latest().objects.Info().Origin }

// Writable reports whether the Client can write; see Config.Writable.
func (c *Client) Writable() bool { return c.objects.Writable() }

// Unconfined reports whether the origin is a directory, and the cluster follows symbolic links that
// leave it. Whoever can create a link there and read through this Client can then read any file
// that the cluster's user can, so a program must not serve such a namespace to other users.
func (c *Client) Unconfined() bool { return c.objects.Info().Unconfined }

// Immutable reports whether the namespace lets each key be written only once.
func (c *Client) Immutable() bool { return c.objects.Info().Immutable }

// Evicts reports whether the namespace may remove values at any time.
func (c *Client) Evicts() bool { return c.objects.Info().Evicts }

// Reopen makes c and its views count as dialed now, for a new user of a shared Client. See
// client.Config.MaxAge.
func (c *Client) Reopen() { c.latest().objects.Reopen() }

// ClusterID returns the ID of the cluster that the Client is bound to, or "" if there is none.
func (c *Client) ClusterID() string {
	layers, err := c.backend.layers()
	if err != nil {
		return ""
	}
	return layers.Cluster.ID()
}

// convert applies f to each element. It preserves nil.
func convert[From, To any](from []From, f func(From) To) []To {
	if from == nil {
		return nil
	}
	to := make([]To, len(from))
	for i := range from {
		to[i] = f(from[i])
	}
	return to
}

// Retryable reports whether a call that failed with err is safe to repeat and may succeed.
func Retryable(err error) bool { return conn.Retryable(err) }

// Cause describes why a request failed, for a caller that names the operation and the node itself.
func Cause(err error) string { return conn.Cause(err) }
