package server

import (
	"regexp"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/machine"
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
