package server

import (
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server/internal/datadir"
)

// hookedProvider calls a function before it opens a device.
type hookedProvider struct {
	rdma.Provider
	beforeOpen func()
}

func (p hookedProvider) NewTarget(cfg rdma.TargetConfig) (rdma.Target, error) {
	p.beforeOpen()
	return p.Provider.NewTarget(cfg)
}

func TestStartFencesBeforeOpeningDevices(t *testing.T) {
	fabric, err := simnic.New(simnic.Config{})
	require.NoError(t, err)
	t.Cleanup(fabric.Close)
	c := newTestCluster(t, testConfigs(t, 1, 1))
	cfg := &c.cfgs[0]
	ownerFile := filepath.Join(cfg.DataDir, "RUNNING")
	require.NoError(t, os.WriteFile(ownerFile, []byte("{}"), 0o600))
	start, opened := time.Now(), false
	cfg.Providers = []rdma.Provider{hookedProvider{fabric.Host("node"), func() {
		opened = true
		_, err := datadir.Open(cfg.DataDir)
		require.ErrorIs(t, err, ErrLocked)
		require.GreaterOrEqual(t, time.Since(start), cfg.withDefaults().FenceDelay)
		owner, err := os.ReadFile(ownerFile)
		require.NoError(t, err)
		require.Contains(t, string(owner), strconv.Itoa(os.Getpid()))
	}}}
	require.NoError(t, c.start(0))
	require.True(t, opened)
	c.stop()
	require.NoFileExists(t, ownerFile)
	dir, err := datadir.Open(cfg.DataDir)
	require.NoError(t, err)
	require.NoError(t, dir.Close())
}

// A node that cannot start must not become a member.
func TestStartFailsBeforeJoining(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	used := c.nodes[0].Address()
	for _, tc := range []struct {
		change   func(*Config)
		want     error
		mentions string
	}{
		{func(cfg *Config) { cfg.DataDir = c.cfgs[0].DataDir }, ErrLocked, c.cfgs[0].DataDir},
		{func(cfg *Config) { cfg.DataDir = os.DevNull }, ErrDataDir, os.DevNull},
		{func(cfg *Config) { cfg.Join = nil }, ErrRefused, "--bootstrap"},
		{func(cfg *Config) { cfg.Bootstrap = true }, ErrConfig, "bootstrap"},
		{func(cfg *Config) { cfg.ListenAddr = used }, ErrConfig, used},
		{func(cfg *Config) { cfg.Gossip.Listen = used }, ErrConfig, "--gossip-listen"},
		{func(cfg *Config) { cfg.Gossip = GossipConfig{Listen: "127.0.1.1:0", KeyFile: "missing"} }, ErrConfig, "missing"},
		{func(cfg *Config) { cfg.Providers = []rdma.Provider{tcp.Provider{ListenAddr: used}} }, ErrConfig, "tcp"},
	} {
		i := c.grow(used)
		dir := c.cfgs[i].DataDir
		tc.change(&c.cfgs[i])
		err := c.start(i)
		require.ErrorIs(t, err, tc.want)
		require.ErrorContains(t, err, tc.mentions)
		require.NoFileExists(t, filepath.Join(dir, datadir.IdentityFile))
		require.Nil(t, c.nodes[0].members.Node(2))
	}
}

func TestStartRejectsLostFiles(t *testing.T) {
	virtual(t, func(t *testing.T) {
		for _, lost := range [][]string{{"state"}, {"log"}, {"log", "state"}, {datadir.IdentityFile}} {
			c := startAlone(t, 2)
			c.requireWritable()
			require.True(t, c.nodes[0].members.Identity().Opened)
			c.stop()
			for _, name := range lost {
				require.NoError(t, os.RemoveAll(filepath.Join(c.cfgs[0].DataDir, name)))
			}
			require.ErrorIs(t, c.start(0), ErrDataDir, "%v", lost)
		}
	})
}

// By default gRPC waits two minutes for a handshake, longer than systemd waits for a service to stop.
func TestStopWithStalledHandshake(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startAlone(t, 1)
		conn, err := testDial(t.Context(), c.nodes[0].Address())
		require.NoError(t, err)
		defer func() { require.NoError(t, conn.Close()) }()
		synctest.Wait()
		start := time.Now()
		c.stop()
		require.Less(t, time.Since(start), 30*time.Second)
	})
}
