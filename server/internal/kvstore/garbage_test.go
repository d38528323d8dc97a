package kvstore_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
)

func TestGarbageSlowsOnlyItsNamespace(t *testing.T) {
	const (
		valueBytes = 3 << 20
		diskBytes  = 28 << 20 // until writes fail
		minFree    = 24 << 20
		grace      = 20 * time.Second // outlasts the clients' timeout
	)
	key := []byte("key")
	value := servertest.RandomValue(valueBytes)
	replace := func(ctx context.Context, c *core.Client, _ []byte) error {
		_, err := c.Put(ctx, key, value)
		return err
	}
	for name, tc := range map[string]struct {
		quota uint64
		write func(ctx context.Context, c *core.Client, newKey []byte) error
	}{
		"replaced":               {write: replace},
		"replaced under a quota": {write: replace, quota: 3 * valueBytes},
		"deleted": {write: func(ctx context.Context, c *core.Client, newKey []byte) error {
			if _, err := c.Put(ctx, newKey, value); err != nil {
				return err
			}
			_, err := c.Delete(ctx, newKey)
			return err
		}},
		"expired": {write: func(ctx context.Context, c *core.Client, newKey []byte) error {
			_, err := c.Put(ctx, newKey, value, core.TTL(time.Millisecond))
			return err
		}},
		"renamed over": {write: func(ctx context.Context, c *core.Client, newKey []byte) error {
			if _, err := c.Put(ctx, newKey, value); err != nil {
				return err
			}
			_, err := c.Rename(ctx, newKey, key)
			return err
		}},
		"uncommitted": {write: func(ctx context.Context, c *core.Client, newKey []byte) error {
			w, err := c.Create(ctx, newKey)
			if err != nil {
				return err
			}
			_, err = w.Write(value)
			return err
		}},
	} {
		t.Run(name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				c := &servertest.LargeValueFixture{Cluster: servertest.Start(t, 1, 2, func(cfg *server.Config) {
					cfg.ChunkGrace = grace
					servertest.UseFakeDisk(cfg, minFree+diskBytes)
					cfg.MinFreeDisk = minFree
				})}
				c.ClientConfig.Config = kvd.Config{
					Endpoints: []string{c.Nodes[0].Address()}, Dialer: servertest.Dial, Transport: kvd.TransportGRPC,
				}
				other := c.Dial()
				c.UseNamespace(admin.NamespaceSpec{Name: "busy", StorageQuota: tc.quota})
				for i := range diskBytes/valueBytes + 1 {
					writer := c.Dial()
					require.NoError(t, tc.write(t.Context(), writer, fmt.Append(nil, i)), "write %d", i)
					time.Sleep(time.Second)
					require.NoError(t, writer.Close())

					start := time.Now()
					_, err := other.Put(t.Context(), key, []byte("small"))
					require.NoError(t, err)
					require.Less(t, time.Since(start), time.Second)
				}
			})
		})
	}
}
