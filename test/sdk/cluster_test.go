package sdk

import (
	"context"
	"crypto/rand"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
)

// inStore stands for the URL of a namespace's own directory in the cluster's store.
const inStore = "file://"

// A cluster is three nodes that require tokens and have a directory as their store.
type cluster struct {
	config core.Config // has the root token
	admin  *admin.Client
	store  string
}

func startCluster(t *testing.T) *cluster {
	addrs, err := ports.TakeAddrs("127.0.0.1", 3)
	require.NoError(t, err)
	c := &cluster{store: t.TempDir()}
	c.config = core.Config{Config: kvd.Config{
		Endpoints:   addrs,
		Token:       admin.NewRootToken(),
		CallTimeout: time.Minute,
		Logger:      slog.New(slog.DiscardHandler),
	}}
	auth := server.AuthConfig{
		Mode:           server.AuthTokens,
		RootTokenFile:  secretFile(t, c.config.Token),
		PeerSecretFile: secretFile(t, rand.Text()+rand.Text()),
		AllowPlaintext: true,
	}
	nodes := make([]*server.Node, len(addrs))
	var starts errgroup.Group
	for i, addr := range addrs {
		cfg := server.Config{
			DataDir:         t.TempDir(),
			ListenAddr:      addr,
			Join:            addrs,
			BootstrapExpect: len(addrs),
			Shards:          4,
			ArenaBytes:      128 * mib,
			MinFreeDisk:     1,
			Auth:            auth,
			Providers:       []rdma.Provider{&shm.Provider{SocketDir: t.TempDir()}, tcp.Provider{}},
			Stores:          []origin.Store{origin.DirStore(c.store)},
			Logger:          slog.New(slog.DiscardHandler),
		}
		starts.Go(func() (err error) {
			nodes[i], err = server.Start(t.Context(), cfg)
			return err
		})
	}
	require.NoError(t, starts.Wait())
	t.Cleanup(func() {
		var stops sync.WaitGroup
		for _, n := range nodes {
			stops.Go(func() { assert.NoError(t, n.Stop(context.Background())) })
		}
		stops.Wait()
	})
	c.admin, err = admin.Dial(c.config.Config)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.admin.Close() })
	return c
}

func secretFile(t *testing.T, secret string) string {
	path := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(path, []byte(secret), 0o600))
	return path
}

// dial returns a client whose token has only the given grant.
func (c *cluster) dial(t *testing.T, namespace string, grant admin.Grant, transport string) *core.Client {
	token, _, err := c.admin.CreateToken(t.Context(), admin.TokenSpec{Name: rand.Text(), Grants: []admin.Grant{grant}})
	require.NoError(t, err)
	cfg := c.config
	cfg.Token = token
	cfg.Namespace = namespace
	cfg.Transport = transport
	cfg.Logger = slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelWarn}))
	sdk, err := core.Dial(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { _ = sdk.Close() })
	return sdk
}
