package client

import (
	"context"

	"github.com/kvd-io/kvd/client/internal/session"
)

// A Link is a private one-sided connection to a node, for measuring latency and bandwidth.
type Link = session.Link

// OpenLink connects to a node with the transport that reads use. The caller must close the Link.
func (c *Client) OpenLink(ctx context.Context, nodeID uint64) (*Link, error) {
	return c.cluster.OpenLink(ctx, nodeID)
}
