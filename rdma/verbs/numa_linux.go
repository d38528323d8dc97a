package verbs

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// localNUMANodes returns the NUMA nodes of the CPUs that this process may run on.
func localNUMANodes() []int {
	var allowed unix.CPUSet
	if unix.SchedGetaffinity(os.Getpid(), &allowed) != nil {
		return nil
	}
	return numaNodesOf("/sys/devices/system/node", allowed.IsSet)
}

// numaNodesOf returns the nodes described under dir that have an allowed CPU.
func numaNodesOf(dir string, allowed func(cpu int) bool) []int {
	var nodes []int
	links, _ := filepath.Glob(filepath.Join(dir, "node[0-9]*", "cpu[0-9]*")) // the pattern is valid
	for _, link := range links {
		var node int
		if _, err := fmt.Sscanf(filepath.Base(filepath.Dir(link)), "node%d", &node); err != nil {
			continue
		}
		cpu, err := strconv.Atoi(strings.TrimPrefix(filepath.Base(link), "cpu"))
		if err == nil && allowed(cpu) && !slices.Contains(nodes, node) {
			nodes = append(nodes, node)
		}
	}
	return nodes
}
