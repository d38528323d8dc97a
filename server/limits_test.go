package server

import (
	"path/filepath"
	"regexp"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/machine"
)

func TestHostLimitsThatErrorsNameSuffice(t *testing.T) {
	cfg := Config{ArenaBytes: 2 << 40}.withDefaults()
	err := cfg.checkLimits(machine.Size{OpenFiles: 1024, Mappings: 65530})
	require.ErrorIs(t, err, ErrConfig)
	named := func(command string) int {
		n, err := strconv.Atoi(regexp.MustCompile(command + `(\d+)`).FindStringSubmatch(err.Error())[1])
		require.NoError(t, err)
		return n
	}
	files, mappings := named("ulimit -n "), named("vm.max_map_count=")
	require.NoError(t, cfg.checkLimits(machine.Size{OpenFiles: files, Mappings: mappings}))
	require.Error(t, cfg.checkLimits(machine.Size{OpenFiles: files - 1, Mappings: mappings}))
	require.Error(t, cfg.checkLimits(machine.Size{OpenFiles: files, Mappings: mappings - 1}))
}

func TestHostLimitsAdmitDefaults(t *testing.T) {
	require.Equal(t, machine.Size{OpenFiles: 1024}.MaxDefaultMemory(), machine.Size{OpenFiles: 100}.MaxDefaultMemory(),
		"raising a limit that is too low must not raise what the node needs")
	for _, files := range []int{1024, 4096, 65536, 1 << 20} {
		m := machine.Size{Memory: 8 << 40, OpenFiles: files, Mappings: 65530}
		require.NoError(t, Config{ArenaBytes: m.MaxDefaultMemory()}.withDefaults().checkLimits(m))
	}
}

func TestHostLimitsAdmitLargeHost(t *testing.T) {
	cfg := Config{ArenaBytes: 1 << 40, DiskCacheDirs: make([]string, 8), WriteDirs: make([]string, 8)}.withDefaults()
	require.NoError(t, cfg.checkLimits(machine.Size{OpenFiles: 65536, Mappings: 65530}))

	const systemdDefault = 524288
	segments := 8 * int(cfg.driveCapacity(30e12)>>30)
	require.GreaterOrEqual(t, cfg.diskTierOpenFiles(machine.Size{OpenFiles: systemdDefault}), segments)
}

func TestHostLimitsCoverOriginConnections(t *testing.T) {
	cfg := Config{ArenaBytes: 4 << 30}.withDefaults()
	for _, files := range []int{1024, 1612, 65536} {
		m := machine.Size{Cores: 192, OpenFiles: files}
		require.NoError(t, cfg.checkLimits(m))
		others := cfg.arenaRegions(m)*descriptorsPerRegion + cfg.diskTierOpenFiles(m) + cfg.engineOpenFiles(m)
		require.Less(t, baseDescriptors+others+cfg.originConnections(m), files/4*3)
	}
	require.GreaterOrEqual(t, cfg.originConnections(machine.Size{OpenFiles: 65536}), 2*machine.MaxRequests)
}

func TestOversizedArenaNamesRemediesThatWork(t *testing.T) {
	validate := func(arena, region uint64) error {
		return Config{DataDir: t.TempDir(), ListenAddr: "127.0.0.1:0", ArenaBytes: arena, MaxRegionBytes: region}.Validate()
	}
	require.ErrorContains(t, validate(4<<40, 0), "set --arena-size to at most 3145728MiB, or --max-region-size to 128MiB")
	require.NoError(t, validate(3<<40, 0))
	require.NoError(t, validate(4<<40, 128<<20))
	require.NotContains(t, validate(8<<40, 0).Error(), "--max-region-size")
}

func TestCapacityCountsEachVolumeOnce(t *testing.T) {
	dir := t.TempDir()
	one := Config{WriteDirs: []string{dir}}
	several := Config{WriteDirs: []string{dir, t.TempDir(), filepath.Join(dir, "not", "created")}}
	require.InEpsilon(t, one.capacity().GetWriteBytes(), several.capacity().GetWriteBytes(), 0.1)
}
