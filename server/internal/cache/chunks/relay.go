package chunks

import (
	"context"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/nodehealth"
	"github.com/kvd-io/kvd/storage/layout"
)

// When all hosts load a file, they wait for the node that happens to own the most of it: of 24 runs on 8
// nodes, typically 5 or 6. So the nodes take turns as the relay of an object's runs. A relay whose own host
// needs the run gets it from the owner and passes it on to the others. Relays keep nothing that anybody
// depends on, so unlike owners they can all change when a node joins.

// relay returns the relay of a chunk among some nodes, or the zero Node if that is not healthy.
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

// Relays reports whether this node is the relay of a chunk.
func (r *Reader) Relays(nodes []Node, namespace uint32, c *Chunk) bool {
	return r.relay(nodes, namespace, c).ID == r.cfg.NodeID
}

// FromRelays reads those chunks that their relays have or need anyway. It asks no node twice, and
// leaves it to the owners to report errors.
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
