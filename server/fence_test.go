package server

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/simnic"
)

// watchedProvider is one whose opening is looked at.
type watchedProvider struct {
	rdma.Provider
	opening func()
}

func (p watchedProvider) NewTarget(cfg rdma.TargetConfig) (rdma.Target, error) {
	p.opening()
	return p.Provider.NewTarget(cfg)
}

func watchedConfig(t *testing.T, opening func(dir string)) Config {
	f, err := simnic.New(simnic.Config{})
	require.NoError(t, err)
	t.Cleanup(f.Close)
	cfg := testConfigs(t, 1, 1)[0]
	cfg.Providers = []rdma.Provider{watchedProvider{f.Host("node"), func() { opening(cfg.DataDir) }}}
	return cfg
}

// The directory's lock is held, and the owner noted, before a device is opened.
func TestLockComesBeforeDevices(t *testing.T) {
	opened := false
	cfg := watchedConfig(t, func(dir string) {
		opened = true
		lock, err := os.Open(filepath.Join(dir, "LOCK"))
		require.NoError(t, err)
		defer func() { require.NoError(t, lock.Close()) }()
		require.ErrorIs(t, unix.Flock(int(lock.Fd()), unix.LOCK_EX|unix.LOCK_NB), unix.EWOULDBLOCK)
		require.FileExists(t, filepath.Join(dir, "RUNNING"))
	})
	n, err := Start(testContext(t), cfg)
	require.NoError(t, err)
	require.True(t, opened)
	require.NoError(t, n.Stop(testContext(t)))
	require.NoFileExists(t, filepath.Join(cfg.DataDir, "RUNNING"), "it stopped by itself")
	lock, err := os.Open(filepath.Join(cfg.DataDir, "LOCK"))
	require.NoError(t, err)
	require.NoError(t, unix.Flock(int(lock.Fd()), unix.LOCK_EX|unix.LOCK_NB))
	require.NoError(t, lock.Close())
}
