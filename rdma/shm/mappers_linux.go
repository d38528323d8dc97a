package shm

import (
	"fmt"
	"os"
	"strconv"
	"strings"
)

// ScanMappers finds other processes that map shareable memory whose name starts with the given
// prefix. If the second argument is not empty, names that start with it are ignored. A node uses
// ScanMappers to find clients that still hold memory from before a restart. It reads /proc/*/maps,
// at 0.1 to 0.2 ms per process, and does not detect descriptors that are open but not mapped.
func ScanMappers(prefix, current string) ([]Mapper, error) {
	entries, err := os.ReadDir("/proc")
	if err != nil {
		return nil, fmt.Errorf("shm: list processes: %w", err)
	}
	var found []Mapper
	self := os.Getpid()
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err != nil || pid == self {
			continue
		}
		maps, err := os.ReadFile("/proc/" + e.Name() + "/maps")
		if err != nil { // the process has exited, or belongs to another user
			continue
		}
		if p := mapperIn(maps, prefix, current); p.Bytes > 0 {
			p.PID = pid
			comm, _ := os.ReadFile("/proc/" + e.Name() + "/comm")
			p.Command = strings.TrimSpace(string(comm))
			found = append(found, p)
		}
	}
	return found, nil
}
