package main

import (
	"io/fs"
	"path"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/rdma"
)

// freeHugePageBytes returns the size of the reserved huge pages that are not in use or promised to a
// mapping, within the limits of the cgroups that this process can see. It returns 0 if that is unknown.
func freeHugePageBytes(root fs.FS) uint64 {
	number := func(dir, name string) (n uint64, ok bool) {
		text, _ := fs.ReadFile(root, path.Join(dir, name))
		n, err := strconv.ParseUint(strings.TrimSpace(string(text)), 10, 64)
		return n, err == nil
	}
	const pool = "sys/kernel/mm/hugepages/hugepages-2048kB"
	free, _ := number(pool, "free_hugepages")
	promised, _ := number(pool, "resv_hugepages")
	size := (free - min(free, promised)) * rdma.ReservedPageSize

	if limit, ok := number("sys/fs/cgroup/hugetlb", "hugetlb.2MB.limit_in_bytes"); ok { // cgroup v1
		size = min(size, limit)
	}
	cgroups, _ := fs.ReadFile(root, "proc/self/cgroup")
	for line := range strings.Lines(string(cgroups)) {
		own, isV2 := strings.CutPrefix(strings.TrimSpace(line), "0::")
		if !isV2 {
			continue
		}
		const top = "sys/fs/cgroup"
		for dir := path.Join(top, own); strings.HasPrefix(dir, top); dir = path.Dir(dir) {
			if limit, ok := number(dir, "hugetlb.2MB.max"); ok {
				used, _ := number(dir, "hugetlb.2MB.current")
				size = min(size, limit-min(limit, used))
			}
		}
	}
	return size
}
