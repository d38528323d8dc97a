package gossip

import (
	"fmt"
	"net"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

const (
	// metaFormat is the metadata format version. Adding a field does not change it, because older
	// nodes ignore unknown fields.
	metaFormat = 1
	// maxMeta is memberlist's limit on the metadata size, in bytes.
	maxMeta = 512
)

// Meta is the metadata that a node publishes. It is encoded as kvd.v1.GossipMeta.
type Meta struct {
	NodeID, Incarnation, BootSeq uint64
	Address                      string // gRPC host:port
	Leaving                      bool
}

// name returns the node's name in memberlist.
func (m Meta) name() string { return fmt.Sprintf("%d-%016x", m.NodeID, m.Incarnation) }

// encode serializes m. It returns ErrConfig if the result is too large.
func (m Meta) encode() ([]byte, error) {
	b, err := proto.Marshal(&kvdv1.GossipMeta{
		Format:      metaFormat,
		NodeId:      m.NodeID,
		Incarnation: m.Incarnation,
		BootSeq:     m.BootSeq,
		Address:     m.Address,
		Leaving:     m.Leaving,
	})
	if err != nil {
		return nil, fmt.Errorf("%w: encode node metadata: %w", ErrConfig, err)
	}
	// The metadata is encoded again when Leaving is set or BootSeq grows, which makes it longer. A
	// few bytes are kept free, so that it still fits in maxMeta then.
	const spare = 4
	if len(b)+spare > maxMeta {
		return nil, fmt.Errorf("%w: node metadata of %d bytes exceeds the limit of %d; advertise a shorter address",
			ErrConfig, len(b), maxMeta-spare)
	}
	return b, nil
}

// decodeMeta parses and validates metadata. It does not retain b.
func decodeMeta(b []byte) (Meta, error) {
	if len(b) > maxMeta {
		return Meta{}, fmt.Errorf("metadata of %d bytes exceeds the limit of %d", len(b), maxMeta)
	}
	var p kvdv1.GossipMeta
	if err := proto.Unmarshal(b, &p); err != nil {
		return Meta{}, fmt.Errorf("decode gossip metadata: %w", err)
	}
	m := Meta{
		NodeID: p.GetNodeId(), Incarnation: p.GetIncarnation(), BootSeq: p.GetBootSeq(),
		Address: p.GetAddress(), Leaving: p.GetLeaving(),
	}
	switch {
	case p.GetFormat() != metaFormat:
		return Meta{}, fmt.Errorf("unsupported metadata format %d, want %d", p.GetFormat(), metaFormat)
	case m.NodeID == 0 || m.Incarnation == 0 || m.BootSeq == 0:
		return Meta{}, fmt.Errorf("invalid metadata: node ID %d, "+
			"incarnation %016x and boot sequence number %d must all be nonzero", m.NodeID, m.Incarnation, m.BootSeq)
	}
	if host, port, err := net.SplitHostPort(m.Address); m.Address != "" && (err != nil || host == "" || port == "") {
		return Meta{}, fmt.Errorf("invalid metadata: node %d has address %q, want HOST:PORT", m.NodeID, m.Address)
	}
	return m, nil
}
