package client

import (
	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/client/internal/lock"
	"github.com/kvd-io/kvd/client/internal/object"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/client/internal/stack"
	"github.com/kvd-io/kvd/client/internal/upload"
	"github.com/kvd-io/kvd/client/internal/write"
)

// Client reads and writes one namespace. It is safe for concurrent use. It does not retain keys or
// values after a call returns.
type Client struct {
	hiddenLayers
	cfg     Config
	cluster *session.Cluster
	records *read.Reader
	objects *object.Namespace
	writes  *write.Sender
	uploads *upload.Uploader
	locks   *lock.Table
	chunks  *chunk.Reader
	direct  *directState // nil if there is a cluster

	prefix   []byte // see Prefix
	revision string // set in a view from At
	// mayNameObject is set if checkNotObject timed out in Dial, which must work during an outage of the
	// origin. Flush, whose success depends on that check, then repeats it.
	mayNameObject bool
}

// hiddenLayers lets package diag reach the layers.
type hiddenLayers = stack.Hidden

// AwaitCredentials makes later calls of the Client and its views treat [ErrUnauthenticated] and
// [ErrOriginCredentials] like an outage: they log a warning, and wait until the credentials are renewed
// or their time is up. Call it once the credentials have worked, so that a mistake still fails at once.
func (c *Client) AwaitCredentials() {
	if c.direct != nil {
		c.direct.awaitCredentials()
		return
	}
	c.cluster.Renewal().Enable()
}

// Close closes all sessions and connections. In-flight calls fail with [ErrClosed],
// [ErrUnavailable] or, for writes already sent, [ErrOutcomeUnknown].
func (c *Client) Close() error {
	if c.revision != "" {
		return nil // a view does not own the connections
	}
	if c.direct != nil {
		return c.direct.close()
	}
	defer c.uploads.Close()
	return c.cluster.Close()
}

// ClusterID returns the ID of the cluster that the Client is bound to.
func (c *Client) ClusterID() string {
	if c.direct != nil {
		return ""
	}
	return c.cluster.ID()
}

// ShardOf returns the key's shard, numbered from 1. The mapping never changes for a cluster.
func (c *Client) ShardOf(key []byte) uint32 {
	if c.direct != nil {
		return 1
	}
	_, sh := c.objects.Info().HashKey(c.objects.Info().StoredKey(c.fullKey(key)))
	return sh.ID
}

// Origin returns the URL that the namespace caches, which ends in a slash, or "" if it is replicated.
//
// Reads in a cache namespace may wait for the origin. Only the context's deadline limits that wait;
// Config.CallTimeout applies only while no node responds.
func (c *Client) Origin() string { return c.objects.Info().Origin }

// Unconfined reports whether the origin is a directory, and the cluster follows symbolic links that
// leave it. Whoever can create a link there and read through this Client can then read any file
// that the cluster's user can, so a program must not serve such a namespace to other users.
func (c *Client) Unconfined() bool { return c.objects.Info().Unconfined }

// Writable reports whether the namespace accepts writes. The Client's token may still forbid them.
func (c *Client) Writable() bool { return c.objects.Writable() }

// Immutable reports whether the namespace lets each key be written only once.
func (c *Client) Immutable() bool { return c.objects.Info().Immutable }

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
