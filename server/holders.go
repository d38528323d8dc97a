package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
)

const holdersInterval = 30 * time.Second

// MemoryName returns the name prefix of the memory that a node allocates during one boot, as shown
// in /proc/PID/maps.
func (n *Node) memoryName() string { return fmt.Sprintf("%s%016x", n.memoryPrefix(), n.bootID) }

// memoryPrefix returns the part of MemoryName that is the same for every boot.
func (n *Node) memoryPrefix() string {
	return fmt.Sprintf("kvd-%s-%d-", n.identity.Load().Manifest.GetClusterId()[:8], n.id())
}

// WatchStaleMappings logs warnings while other processes map memory from a previous boot of the
// node. Such memory stays allocated but does not count toward the arena limit. No new mappings of
// it can appear, so the function returns once there are none, or when ctx is done.
func (n *Node) watchHolders(ctx context.Context) {
	tick := n.cfg.Clock.NewTicker(holdersInterval)
	defer tick.Stop()
	for {
		found, err := shm.ScanHolders(n.memoryPrefix(), n.memoryName())
		if errors.Is(err, rdma.ErrUnsupported) {
			return
		}
		if err != nil {
			n.log.Warn("failed to check for clients that map memory from a previous boot", "err", err)
		}
		for _, p := range found.Processes {
			n.log.Warn("a process still maps memory from a previous boot of this node; restart it or close its kvd client",
				"pid", p.PID, "command", p.Command, "memory", humanize.IBytes(p.Bytes))
		}
		if err == nil && len(found.Processes) == 0 {
			return
		}
		select {
		case <-tick.C():
		case <-ctx.Done():
			return
		}
	}
}
