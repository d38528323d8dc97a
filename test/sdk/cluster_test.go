package sdk

import (
	"crypto/rand"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
)

// inStore stands for the URL of a namespace's own directory in the cluster's store.
const inStore = "file://"

// A cluster is three nodes that require tokens and have a directory as their store.
type cluster struct {
	endpoints []string
	admin     *admin.Client
	store     string
}

func startCluster(t *testing.T) *cluster {
	c := &cluster{store: t.TempDir()}
	auth := server.AuthConfig{
		Mode:           server.AuthTokens,
		RootTokenFile:  servertest.SecretFile(t, servertest.RootToken),
		PeerSecretFile: servertest.SecretFile(t, servertest.PeerSecret),
		AllowPlaintext: true,
	}
	nodes := servertest.Start(t, 3, 4, func(cfg *server.Config) {
		cfg.TickInterval = 0 // the default, which tolerates longer stalls
		cfg.DisableBalancing = false
		cfg.ArenaBytes = 128 * mib
		cfg.Auth = auth
		cfg.Providers = []rdma.Provider{&shm.Provider{SocketDir: t.TempDir()}, tcp.Provider{}}
		cfg.Stores = []origin.Store{dirstore.New(c.store)}
	})
	c.endpoints = nodes.Configs[0].Join
	var err error
	c.admin, err = admin.Dial(kvd.Config{Endpoints: c.endpoints, Token: servertest.RootToken, CallTimeout: time.Minute})
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.admin.Close() })
	return c
}

// dial returns a client whose token has only the given grant.
func (c *cluster) dial(t *testing.T, namespace string, grant admin.Grant, transport string) *client.Client {
	token, _, err := c.admin.CreateToken(t.Context(), admin.TokenSpec{Name: rand.Text(), Grants: []admin.Grant{grant}})
	require.NoError(t, err)
	sdk, err := client.Dial(t.Context(), client.Config{
		Endpoints:   c.endpoints,
		Namespace:   namespace,
		Token:       token,
		Transport:   transport,
		CallTimeout: time.Minute,
		Logger:      slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelWarn})),
	})
	require.NoError(t, err)
	t.Cleanup(func() { _ = sdk.Close() })
	return sdk
}
