package chunks

import (
	"context"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/nodehealth"
	"github.com/kvd-io/kvd/storage/layout"
)

// Hashing spreads the runs (groups of neighboring chunks) of a single file unevenly: of 24 runs on
// 8 nodes, one node typically owns 5 or 6. When all hosts load that file, they would all wait for
// that node's link. So the nodes take turns as the relay of an object's runs. A relay whose own
// host needs a run gets it from the owner, and passes it on to the other hosts. Nothing depends on
// what a relay has cached, so unlike the owners, all relays may change when a node joins.

// relay returns the node whose turn it is to pass a chunk and its neighbors on to other hosts,
// which spares the link of the node that caches them, or the zero Node if the chosen node is not
// healthy.
func (r *Reader) relay(nodes []Node, namespace uint32, c *Chunk) Node {
	if len(nodes) == 0 {
		return Node{}
	}
	first := r.placementOf(namespace, &Chunk{Object: c.Object, Upload: c.Upload}).Lo >> 32
	n := nodes[(first+uint64(c.Index/layout.RunChunks))%uint64(len(nodes))]
	if n.Health() != nodehealth.Healthy {
		return Node{}
	}
	return n
}

// Relays reports whether this node is a chunk's relay: the node that other hosts ask first, to
// spare the network link of the node that caches the chunk.
func (r *Reader) Relays(nodes []Node, namespace uint32, c *Chunk) bool {
	return r.relay(nodes, namespace, c).ID == r.cfg.NodeID
}

// FromRelays reads chunks from their relays, the nodes that take turns passing a file on to other
// hosts. Relays supply only the chunks that they have or that their own hosts need too. It makes a
// single attempt. The caller should pass the remaining chunks to [Reader.FromOwners], which reports
// any errors.
func (r *Reader) FromRelays(ctx context.Context, read Read) {
	nodes := r.Nodes()
	namespace := read.Namespace.GetId()
	relayed := slices.DeleteFunc(slices.Clone(read.Chunks), func(c *Chunk) bool {
		c.Node = r.relay(nodes, namespace, c)
		owner := ownerOf(nodes, r.placementOf(namespace, c))
		return c.Node.ID == 0 || c.Node.ID == r.cfg.NodeID || c.Node.ID == owner || owner == r.cfg.NodeID
	})
	byNode(relayed, func(node uint64, batch []*Chunk) {
		r.fetch(ctx, node, kvdv1.FetchRequest_MODE_RELAY, read, batch)
	})
}
