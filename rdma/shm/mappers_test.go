//go:build linux

package shm

import (
	"os"
	"strings"
	"testing"

	"github.com/prometheus/procfs"
	"github.com/stretchr/testify/require"
)

func TestScanMappers(t *testing.T) {
	prefix := "kvd-shm-scan-" + itoa(os.Getpid()) + "-"
	find := func(current string) []Mapper {
		found, err := ScanMappers(prefix, current)
		require.NoError(t, err)
		return found
	}
	require.Empty(t, find(""))
	old := startChild(t, "mapper", prefix+"boot1-region")
	old.expect("mapped")
	now := startChild(t, "mapper", prefix+"boot2-region")
	now.expect("mapped")

	got := find(prefix + "boot2-")
	require.Len(t, got, 1)
	require.Equal(t, old.cmd.Process.Pid, got[0].PID)
	require.Equal(t, uint64(3<<20), got[0].Bytes)
	require.Equal(t, []string{prefix + "boot1-region"}, got[0].Names)
	comm, err := os.ReadFile("/proc/self/comm")
	require.NoError(t, err)
	require.Equal(t, strings.TrimSpace(string(comm)), got[0].Command)
	require.Len(t, find(""), 2)

	require.NoError(t, old.in.Close())
	require.NoError(t, old.cmd.Wait())
	require.Empty(t, find(prefix+"boot2-"))
}

func TestMapperIn(t *testing.T) {
	maps := []*procfs.ProcMap{
		{StartAddr: 0x1000, EndAddr: 0x2000, Pathname: "/usr/bin/kvd-1-a"},
		{StartAddr: 0x2000, EndAddr: 0x4000, Pathname: "/memfd:kvd-1-a-region (deleted)"},
		{StartAddr: 0x5000, EndAddr: 0x6000, Pathname: "/memfd:kvd-1-a-region (deleted)"},
		{StartAddr: 0x6000, EndAddr: 0x7000, Pathname: "/memfd:kvd-1-b-region (deleted)"},
		{StartAddr: 0x7000, EndAddr: 0x8000, Pathname: "/memfd:kvd-12-a-region (deleted)"},
	}
	require.Equal(t, Mapper{Bytes: 0x3000, Names: []string{"kvd-1-a-region"}}, mapperIn(maps, "kvd-1-", "kvd-1-b-"))
	require.Equal(t, Mapper{}, mapperIn(maps, "other", ""))
	require.Equal(t, Mapper{}, mapperIn(nil, "kvd", ""))
}

func BenchmarkScanMappers(b *testing.B) {
	before := cpuTime(b)
	for b.Loop() {
		_, err := ScanMappers("kvd-", "")
		require.NoError(b, err)
	}
	b.ReportMetric(float64(cpuTime(b)-before)/float64(b.N), "cpu-ns/op")
}
