package server

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/server/internal/checkpoint/holder"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/engine"
)

// A node divides its file descriptors as follows. The last quarter is never given to connections (see
// admission.ReserveDescriptors), and absorbs peaks. The rest must cover what the configuration needs
// in any case, or the node does not start. What remains is spare: the disk tier may use half of it to
// keep files open, the engine an eighth, connections to origins a quarter, and clients get the rest.

const (
	// A region of the arena has its memory file and the shared memory transport's duplicate of it. It
	// is mapped between two guard pages.
	descriptorsPerRegion = 2
	mappingsPerRegion    = 3
	// smallRegions allows for the regions that a namespace adds before they reach their full size.
	smallRegions = 64

	// baseDescriptors covers listeners, locks, and a few connections to peers and clients.
	baseDescriptors = 64
	// minOriginConnections lets one origin, which may use half, fill the link of a small machine.
	minOriginConnections = 64
	// baseMappings covers the program, its heap and the stacks of its threads.
	baseMappings = 4096
)

// arenaRegions returns the approximate number of regions in a full arena, which cannot outgrow the
// machine's memory.
func (c *Config) arenaRegions(m machine.Size) int {
	bytes := min(c.ArenaBytes, cmp.Or(m.Memory, c.ArenaBytes))
	return int(bytes/c.MaxRegionBytes) + smallRegions
}

// requiredDescriptors returns the number of file descriptors that the node cannot do without.
func (c *Config) requiredDescriptors(m machine.Size) int {
	regions := c.arenaRegions(m) * descriptorsPerRegion
	cacheDrives := max(len(c.DiskCacheDirs), 1) * diskcache.DescriptorsPerDrive
	writeDrives := max(len(c.WriteDirs), 1) * holder.DescriptorsPerDrive
	return baseDescriptors + minOriginConnections + engine.MinOpenFiles + regions + cacheDrives + writeDrives
}

func (c *Config) spareDescriptors(m machine.Size) int {
	return max(m.OpenFiles/4*3-c.requiredDescriptors(m), 0)
}

func (c *Config) diskTierOpenFiles(m machine.Size) int { return max(c.spareDescriptors(m)/2, 1) }

func (c *Config) engineOpenFiles(m machine.Size) int {
	return min(engine.MinOpenFiles+c.spareDescriptors(m)/8, engine.DefaultOpenFiles)
}

// originConnections returns the limit on the connections to all origins, or zero if there is none.
func (c *Config) originConnections(m machine.Size) int {
	if m.OpenFiles == 0 {
		return 0
	}
	return minOriginConnections + c.spareDescriptors(m)/4
}

// checkLimits returns an error if the node would run out of file descriptors or mappings as it fills.
func (c Config) checkLimits(m machine.Size) error {
	var errs []error
	if needed := (c.requiredDescriptors(m) + 2) / 3 * 4; m.OpenFiles != 0 && m.OpenFiles < needed {
		errs = append(errs, fmt.Errorf("a node with an arena of %s needs %d open files, but the limit is %d; "+
			"raise it with ulimit -n %[2]d, or with LimitNOFILE under systemd",
			humanize.IBytes(c.ArenaBytes), needed, m.OpenFiles))
	}
	if needed := baseMappings + c.arenaRegions(m)*mappingsPerRegion; m.Mappings != 0 && m.Mappings < needed {
		errs = append(errs, fmt.Errorf("a node with an arena of %s needs %d memory mappings, but the limit is %d; "+
			"raise it with sysctl -w vm.max_map_count=%[2]d", humanize.IBytes(c.ArenaBytes), needed, m.Mappings))
	}
	return configError(errors.Join(errs...))
}
