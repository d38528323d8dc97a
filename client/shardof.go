package client

import "github.com/kvd-io/kvd/storage/layout"

// ShardOf returns the key's shard, numbered from 1. The mapping never changes for a cluster.
func (c *Client) ShardOf(key []byte) uint32 {
	info := c.info.Load()
	return layout.HashKey(info.seed, key).Shard(info.shards)
}
