package main

import (
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

func TestFreeHugePagesAreThoseThatTheProcessMayTake(t *testing.T) {
	root := fstest.MapFS{}
	set := func(name, text string) { root[name] = &fstest.MapFile{Data: []byte(text + "\n")} }
	require.Zero(t, freeHugePageBytes(root))

	set("sys/kernel/mm/hugepages/hugepages-2048kB/free_hugepages", "100")
	set("sys/kernel/mm/hugepages/hugepages-2048kB/resv_hugepages", "40")
	set("proc/self/cgroup", "0::/pod/container")
	set("sys/fs/cgroup/pod/container/hugetlb.2MB.max", "max")
	require.EqualValues(t, 120<<20, freeHugePageBytes(root))

	set("sys/fs/cgroup/pod/hugetlb.2MB.max", "8388608")
	set("sys/fs/cgroup/pod/hugetlb.2MB.current", "2097152")
	require.EqualValues(t, 6<<20, freeHugePageBytes(root))
}
