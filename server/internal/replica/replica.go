// Package replica manages the shard replicas of a node.
package replica

import (
	"sync"
	"time"

	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/fsm"
)

// Replica is the local replica of a shard.
type Replica struct {
	*fsm.Shard
	Raft *raft.Group

	Opened        time.Time
	CreatedAt     uint64
	InactiveSince sync.Map
}
