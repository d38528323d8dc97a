package core

import (
	"github.com/kvd-io/kvd/internal/api/kvd"
)

// Stats returns a snapshot of the Client's counters.
func (c *Client) Stats() kvd.Stats { return c.latest().backend.stats() }

func (b *clusterBackend) stats() kvd.Stats {
	s := b.Cluster.Stats()
	b.Records.AddStats(&s)
	b.Chunks.AddStats(&s)
	b.Writes.AddStats(&s)
	return s
}
