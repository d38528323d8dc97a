package cluster_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
)

// If a different cluster starts at the address that a client uses, the client must not read from or
// write to it.
func TestClusterIDBinding(t *testing.T) {
	for _, source := range []string{"configured", "learned"} {
		t.Run(source, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				c := servertest.StartAlone(t, 1)
				ctx, key := t.Context(), []byte("key")
				cfg := core.Config{Config: kvd.Config{Endpoints: []string{c.Nodes[0].Address()}, Dialer: servertest.Dial}}
				if source == "configured" {
					cfg.ClusterID = c.Nodes[0].ClusterID()
				}
				data, err := core.Dial(ctx, cfg)
				require.NoError(t, err)
				defer func() { _ = data.Close() }()
				operator, err := admin.Dial(cfg.Config)
				require.NoError(t, err)
				defer func() { _ = operator.Close() }()
				_, err = data.Put(ctx, key, []byte("old cluster"))
				require.NoError(t, err)
				_, err = operator.Namespaces(ctx)
				require.NoError(t, err)

				c.StopNode(0)
				c.Configs[0].DataDir = t.TempDir()
				require.NoError(t, c.StartNode(0))
				_, err = c.Put("key", "new cluster", nil)
				require.NoError(t, err)

				rejected := func(_ any, err error) {
					t.Helper()
					require.ErrorIs(t, err, kvd.ErrWrongCluster)
				}
				rejected(data.Get(ctx, key))
				rejected(data.Get(ctx, key, core.WithConsistency(kvd.Stale)))
				rejected(nil, data.GetMany(ctx, core.Items(key), nil)[0].Err)
				rejected(data.Put(ctx, key, nil))
				rejected(data.Delete(ctx, key))
				for item, err := range data.List(ctx, nil) {
					rejected(item, err)
				}
				rejected(operator.CreateNamespace(ctx, admin.NamespaceSpec{Name: "train"}))
				rejected(operator.OpenExport(ctx, 1))
				rejected(operator.Status(ctx))

				got, err := c.Get("key")
				require.NoError(t, err)
				require.Equal(t, "new cluster", string(got.GetValue()))
			})
		})
	}
}
