// Package chunks is how a node reaches chunks that may be on other nodes: replicated chunks at their
// replicas (replicated.go), and cached chunks at their owners (owners.go). It ranks nodes and fails
// over between them as clients do, so both ask the same node for a chunk. It performs no
// authorization.
package chunks

import (
	"context"
	"time"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/nodehealth"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/router"
)

// Config configures a Reader. All fields are required.
type Config struct {
	NodeID   uint64
	HashSeed uint64
	Replicas Replicas
	Router   *router.Router
	// Maintain serves a request for Cache.Maintain on this node.
	Maintain func(context.Context, *kvdv1.FetchRequest) (*kvdv1.FetchResponse, error)

	// Members lists the cluster's nodes, and Dial connects to one.
	Members func() ([]*kvdv1.Member, uint64)
	Dial    func(raft.NodeID) (grpc.ClientConnInterface, error)
	// SinceLastSeen returns the time since a node's last heartbeat, or false if there was none.
	SinceLastSeen func(node uint64) (time.Duration, bool)
	Health        *nodehealth.Table
}

// Reader reads the chunks of all namespaces. It is safe for concurrent use.
type Reader struct {
	cfg Config
}

// NewReader returns a Reader.
func NewReader(cfg Config) *Reader { return &Reader{cfg: cfg} }
