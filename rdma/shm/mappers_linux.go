package shm

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/prometheus/procfs"
)

// ScanMappers finds other processes that map shareable memory whose name starts with the given
// prefix. If the second argument is not empty, names that start with it are ignored. A node uses
// ScanMappers to find clients that still hold memory from before a restart. It reads the mappings
// of every process, and does not detect descriptors that are open but not mapped.
func ScanMappers(prefix, current string) ([]Mapper, error) {
	processes, err := procfs.AllProcs()
	if err != nil {
		return nil, fmt.Errorf("shm: list processes: %w", err)
	}
	var found []Mapper
	for _, p := range processes {
		if p.PID == os.Getpid() {
			continue
		}
		mappings, err := p.ProcMaps()
		if err != nil { // the process has exited, or belongs to another user
			continue
		}
		if m := mapperIn(mappings, prefix, current); m.Bytes > 0 {
			m.PID = p.PID
			m.Command, _ = p.Comm() // empty if the process has exited since
			found = append(found, m)
		}
	}
	return found, nil
}

// mapperIn sums the matching mappings of one process. Their paths look like
// "/memfd:kvd-1-boot-region (deleted)".
func mapperIn(mappings []*procfs.ProcMap, prefix, current string) (m Mapper) {
	for _, mapping := range mappings {
		name, isMemfd := strings.CutPrefix(strings.TrimSuffix(mapping.Pathname, " (deleted)"), "/memfd:")
		isCurrent := current != "" && strings.HasPrefix(name, current)
		if !isMemfd || !strings.HasPrefix(name, prefix) || isCurrent {
			continue
		}
		m.Bytes += uint64(mapping.EndAddr - mapping.StartAddr)
		if !slices.Contains(m.Names, name) {
			m.Names = append(m.Names, name)
		}
	}
	return m
}
