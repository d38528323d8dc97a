package client

import (
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/revision"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/internal/sdk/upload"
	"github.com/kvd-io/kvd/internal/sdk/write"
)

// Client reads and writes one namespace. It is safe for concurrent use. It does not retain keys or
// values after a call returns.
type Client struct {
	cfg     Config
	cluster *session.Cluster
	records *read.Reader
	objects *object.Namespace
	writes  *write.Sender
	uploads *upload.Uploader
	locks   *lock.Table
	chunks  *chunk.Reader
	direct  *directState // nil if there is a cluster

	prefix   []byte               // see Prefix
	revision *revision.Snapshot   // nil unless the Client is a view of one
	files    []*revision.Snapshot // the revisions that AtFile has read for a view
}

// Close releases all locks and closes all connections. In-flight calls fail with [ErrClosed],
// [ErrUnavailable] or, for writes already sent, [ErrOutcomeUnknown].
func (c *Client) Close() error {
	if c.revision != nil {
		return nil // a view does not own the connections
	}
	if c.direct != nil {
		c.objects.CloseDirect()
		return c.direct.close()
	}
	c.locks.Close()
	defer c.uploads.Close()
	return c.cluster.Close()
}

// Origin returns the URL that the namespace caches, which ends in a slash, or "" if it is replicated.
//
// Reads in a cache namespace may wait for the origin. Only the context's deadline limits that wait;
// Config.CallTimeout applies only while no node responds.
func (c *Client) Origin() string { return c.objects.Info().Origin }

// Writable reports whether the Client can write; see Config.Writable. Its token may still forbid them.
func (c *Client) Writable() bool { return c.objects.Writable() }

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
