package core

import (
	"context"

	"github.com/kvd-io/kvd/internal/sdk/object"
)

// WriteHistory says what a cluster knows of past writes.
type WriteHistory = object.WriteHistory

// WriteHistory asks the cluster whether it has ever accepted a change under prefix.
func (c *Client) WriteHistory(ctx context.Context, prefix []byte) (WriteHistory, error) {
	return c.objects.WriteHistory(ctx, c.fullPrefix(prefix))
}
