package core

import (
	"context"

	"github.com/kvd-io/kvd/internal/sdk/session"
)

// ConnectAll connects c to the nodes that it has not needed yet, so that its Stats describe them all.
// It returns when each node has been tried once, or ctx is done.
func (c *Client) ConnectAll(ctx context.Context) {
	if layers, err := c.backend.layers(); err == nil {
		layers.Cluster.Members.ConnectAll(ctx)
	}
}

// NodeProbe holds the results of [Client.ProbeTransports] for one node: the transport in use and the
// reason for it, or an error if there is no session, and a [ProbeResult] for each transport.
type NodeProbe = session.NodeProbe

// ProbeResult is the result of testing one transport to one node: whether it is usable, the reason
// if it is not, and its latency.
type ProbeResult = session.ProbeResult

// ProbeTransports tests every transport to every node that c knows. It times the given number of
// control record READs on each, and a tenth as many RPCs on gRPC. It opens separate one-sided
// connections and skips transports that Config.RequireTLS excludes.
func (c *Client) ProbeTransports(ctx context.Context, reads int) []NodeProbe {
	layers, err := c.backend.layers()
	if err != nil {
		return nil // there are no nodes
	}
	return layers.Cluster.ProbeTransports(ctx, reads)
}

// A Conn is a private one-sided connection to a node, for measuring latency and bandwidth.
type Conn = session.DiagConn

// OpenConn connects to a node with the transport that c's reads use. The caller must close the Conn.
func (c *Client) OpenConn(ctx context.Context, nodeID uint64) (*Conn, error) {
	layers, err := c.backend.layers()
	if err != nil {
		return nil, err
	}
	return layers.Cluster.OpenDiagConn(ctx, nodeID)
}

// ShardOf returns the key's shard, numbered from 1. The mapping never changes for a cluster.
func (c *Client) ShardOf(key []byte) uint32 {
	namespace := c.objects.Info()
	_, shard := namespace.HashKey(namespace.StoredKey(c.fullKey(key)))
	return shard.ID
}
