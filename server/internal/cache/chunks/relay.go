package chunks

import (
	"cmp"
	"context"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/storage/layout"
)

// Hashing assigns the runs (groups of neighboring chunks) of a single file to nodes unevenly: of 24
// runs on 8 nodes, one node typically caches 5 or 6. When all hosts load that file, that node's
// network link would be the bottleneck. Each run therefore also has a relay, chosen round-robin. If
// the relay's own host needs the run, the relay gets it from the node that caches it, and forwards
// it to the other hosts. A join may reassign all relays, which is harmless because no read depends
// on what a relay has cached. Without relays, four hosts take a fifth longer to load a cached model
// (bench hosts --scenarios warm-model).

// relay returns the node that forwards a chunk to other hosts, or the zero Node if that node is not
// healthy. Relays are assigned round-robin to an object's groups of neighboring chunks, and take
// load off the nodes that cache those chunks.
func (r *Reader) relay(nodes []Node, namespace uint32, c *Chunk) Node {
	if len(nodes) == 0 {
		return Node{}
	}
	first := r.placementOf(namespace, &Chunk{Object: c.Object, Blob: c.Blob}).Lo >> 32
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
		owner := cmp.Or(c.Receipt.Owner, ownerOf(nodes, r.placementOf(namespace, c)))
		return c.Node.ID == 0 || c.Node.ID == r.cfg.NodeID || c.Node.ID == owner || owner == r.cfg.NodeID
	})
	byNode(relayed, func(node uint64, batch []*Chunk) {
		r.fetch(ctx, node, kvdv1.FetchRequest_MODE_RELAY, read, batch)
	})
}
