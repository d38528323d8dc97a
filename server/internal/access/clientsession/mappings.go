package clientsession

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
)

const mappingScanInterval = 30 * time.Second

// MemoryName returns the name prefix of the memory that a node allocates during one boot, as shown
// in /proc/PID/maps.
func MemoryName(self *kvdv1.Identity) string {
	return fmt.Sprintf("%s%016x", memoryPrefix(self), self.GetBootId())
}

// memoryPrefix returns the part of MemoryName that is the same for every boot.
func memoryPrefix(self *kvdv1.Identity) string {
	return fmt.Sprintf("kvd-%s-%d-", self.GetClusterId()[:8], self.GetNodeId())
}

// WatchStaleMappings logs warnings while other processes map memory from a previous boot of the
// node. Such memory stays allocated but does not count toward the node's memory limit. No new
// mappings of it can appear, so the function returns once there are none, or when ctx is done.
func WatchStaleMappings(ctx context.Context, self *kvdv1.Identity, clk clock.Clock, log *slog.Logger) {
	if self.GetBoots().GetCount() == 1 {
		// This is the node's first boot, so no memory from an earlier boot exists. Skip the search,
		// which would read the memory mappings of every process.
		return
	}
	tick := clk.NewTicker(mappingScanInterval)
	defer tick.Stop()
	for {
		found, err := shm.ScanMappers(memoryPrefix(self), MemoryName(self))
		if errors.Is(err, rdma.ErrUnsupported) {
			return
		}
		if err != nil {
			log.Warn("failed to check for clients that map memory from an earlier run of this node", "err", err)
		}
		for _, p := range found {
			log.Warn(
				"a process still maps memory from an earlier run of this node; restart that process or close its kvd client",
				"pid", p.PID, "command", p.Command, "memory", humanize.IBytes(p.Bytes))
		}
		if err == nil && len(found) == 0 {
			return
		}
		select {
		case <-tick.C():
		case <-ctx.Done():
			return
		}
	}
}
