package main

import (
	"fmt"
	"log/slog"
	"slices"

	"github.com/dustin/go-humanize"
	"github.com/prometheus/procfs"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/memory"
	"github.com/kvd-io/kvd/server"
)

// checkMemory returns an error if the kernel would kill the node before it is full. A user who has turned
// off prefaulting may know that it never will be, and gets only a warning.
func (s *startSettings) checkMemory(fs *pflag.FlagSet, b memory.Budget, m machine.Size, log *slog.Logger) error {
	if s.sizes.Total == 0 && b.Total == m.MaxDefaultMemory() {
		log.Warn("using less memory than usual; raise ulimit -n or vm.max_map_count",
			"memory", humanize.IBytes(b.Total), "open_files", m.OpenFiles, "max_map_count", m.Mappings)
	}
	// The reserve is left out, because hosts and cgroups report a little less than their nominal size.
	if m.Memory == 0 || b.Total-b.Reserve <= m.Memory {
		return nil
	}
	if fs.Changed("prefault") && !s.Prefault {
		log.Warn("the node will run out of memory if it fills; lower --memory",
			"memory", humanize.IBytes(b.Total), "limit", humanize.IBytes(m.Memory))
		return nil
	}
	return fmt.Errorf("%w: the node needs %s of memory, but its host or cgroup has %s; raise that limit, "+
		"lower --memory or --arena-size, or add --prefault=false to start anyway",
		server.ErrConfig, humanize.IBytes(b.Total), humanize.IBytes(m.Memory))
}

// prefaults reports whether a node with the given budget takes its memory at startup. A budget that the
// user chose is meant for kvd, whereas a default one may be needed by jobs. A value of 0 for
// available means that it is unknown.
func (s *startSettings) prefaults(fs *pflag.FlagSet, budget, available uint64, log *slog.Logger) bool {
	wanted := s.sizes.Total != 0
	if fs.Changed("prefault") {
		wanted = s.Prefault
	}
	if wanted && available != 0 && budget > available {
		log.Warn("not prefaulting memory, because the host or cgroup would run out of it; lower --memory",
			"memory", humanize.IBytes(budget), "available", humanize.IBytes(available))
		return false
	}
	return wanted
}

// wantsHugePages reports whether the node takes reserved huge pages. They may be meant for other
// programs, so by default it does only if a device will register them.
func (s *startSettings) wantsHugePages(fs *pflag.FlagSet) bool {
	if fs.Changed("huge-pages") {
		return s.HugePages
	}
	return slices.Contains(s.transports, "verbs") && !s.withholdsRDMA && s.verbs.HasDevice()
}

// availableMemory returns the bytes that this process can take within its cgroup's limit and beside
// the jobs that already run on the host, or 0 if that is unknown.
func availableMemory() uint64 {
	limit := machine.Detect().Memory
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return limit
	}
	info, err := proc.Meminfo()
	if err != nil || info.MemAvailableBytes == nil {
		return limit
	}
	return min(limit, *info.MemAvailableBytes)
}
