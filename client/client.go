package client

import (
	"sync"

	"golang.org/x/sync/singleflight"

	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/client/internal/loccache"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/client/internal/writer"
)

// Client reads and writes one namespace. It is safe for concurrent use. It does not retain keys or
// values after a call returns.
type Client struct {
	cfg     Config
	cluster *session.Cluster
	cache   *loccache.Cache
	count   counters

	chunks    *chunk.Reader
	readAhead *chunk.Budget // shared by all Readers

	scheduler batchScheduler
	getPool   sync.Pool // of *getState

	writes      *writer.Streams
	sequencers  []writer.Sequencer // indexed by shard ID
	registering singleflight.Group // deduplicates the registration of writer IDs
	bulk        *writer.Window     // shared by large Puts, PutMany and all Writers
}

// Close closes all sessions and connections. In-flight calls fail with [ErrClosed],
// [ErrUnavailable] or, for writes already sent, [ErrOutcomeUnknown].
func (c *Client) Close() error { return c.cluster.Close() }

// Stats returns a snapshot of the Client's counters.
func (c *Client) Stats() Stats {
	s := c.count.snapshot(c.cluster.TransportNames())
	s.addChunks(c.chunks.Stats())
	sessions := c.cluster.Stats()
	s.TopologyUpdates = sessions.TopologyUpdates
	for _, f := range sessions.TransportFallbacks {
		s.TransportFallbacks = append(s.TransportFallbacks, TransportFallback(f))
	}
	for _, p := range sessions.Peers {
		s.Peers = append(s.Peers, PeerStats(p))
	}
	return s
}

// ShardOf returns the key's shard, numbered from 1. The mapping never changes for a cluster.
func (c *Client) ShardOf(key []byte) uint32 {
	_, sh := c.cluster.HashKey(key)
	return sh.ID
}
