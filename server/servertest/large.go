package servertest

import (
	"bytes"
	"context"
	"testing"
	"testing/iotest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
)

// The size of a LargeValueFixture's chunks in bytes, and the time for which it keeps an unused one.
const (
	ChunkSize  = 1000
	ChunkGrace = time.Second
)

// A LargeValueFixture is a key-value store with three shards and tiny chunks, and a client of it.
type LargeValueFixture struct {
	*Cluster
	ClientConfig core.Config
	Client       *core.Client
	Key          []byte
}

// WithLargeValues runs f with a LargeValueFixture, in virtual time.
func WithLargeValues(
	t *testing.T, nodes int, f func(*testing.T, context.Context, *LargeValueFixture), change ...func(*server.Config),
) {
	Virtual(t, func(t *testing.T) {
		c := &LargeValueFixture{Key: []byte("key")}
		c.Cluster = Start(t, nodes, 3, append(change, func(cfg *server.Config) {
			cfg.MaxInlineBytes, cfg.ChunkGrace = ChunkSize, ChunkGrace
		})...)
		for shard := range uint32(3) {
			c.LeaderOf(shard + 1)
		}
		c.ClientConfig = core.Config{Config: kvd.Config{
			Endpoints: []string{c.Nodes[0].Address()}, Dialer: Dial, Transport: kvd.TransportGRPC,
		}}
		c.Client = c.Dial()
		f(t, t.Context(), c)
	})
}

// Dial returns a new client, which is closed when the test ends.
func (c *LargeValueFixture) Dial() *core.Client {
	cl, err := core.Dial(c.T.Context(), c.ClientConfig)
	require.NoError(c.T, err)
	c.T.Cleanup(func() { require.NoError(c.T, cl.Close()) })
	return cl
}

// UseNamespace creates a namespace and connects c.Client to it. It returns an operator's client and
// the namespace's ID.
func (c *LargeValueFixture) UseNamespace(spec admin.NamespaceSpec) (*admin.Client, uint32) {
	a, err := admin.Dial(c.ClientConfig.Config)
	require.NoError(c.T, err)
	c.T.Cleanup(func() { require.NoError(c.T, a.Close()) })
	ns, err := a.CreateNamespace(c.T.Context(), spec)
	require.NoError(c.T, err)
	c.ClientConfig.Namespace = spec.Name
	c.Client = c.Dial()
	return a, ns.ID
}

// Store writes a value and returns its version.
func (c *LargeValueFixture) Store(key string, value []byte, opts ...core.WriteOption) uint64 {
	c.T.Helper()
	version, err := c.Client.Put(c.T.Context(), []byte(key), value, opts...)
	require.NoError(c.T, err)
	return version
}

// BeginWrite starts writing RandomValue(size) to c.Key, without committing it.
func (c *LargeValueFixture) BeginWrite(size int, opts ...core.WriteOption) *core.Writer {
	w, err := c.Client.Create(c.T.Context(), c.Key, opts...)
	require.NoError(c.T, err)
	_, err = w.ReadFrom(iotest.OneByteReader(bytes.NewReader(RandomValue(size))))
	require.NoError(c.T, err)
	return w
}

// RequireValue checks that c.Key has RandomValue(size).
func (c *LargeValueFixture) RequireValue(size int) {
	c.T.Helper()
	v, err := c.Client.Get(c.T.Context(), c.Key)
	require.NoError(c.T, err)
	require.Equal(c.T, RandomValue(size), v.Data)
}

// RequireStored waits until unused chunks have been collected, and then checks the number of keys
// on the first node, including chunks.
func (c *LargeValueFixture) RequireStored(want int) {
	c.T.Helper()
	time.Sleep(3 * ChunkGrace)
	var keys uint64
	for _, r := range c.Nodes[0].Store.Replicas.All() {
		m, err := r.Store.Meta()
		require.NoError(c.T, err)
		keys += m.Keys
	}
	require.EqualValues(c.T, want, keys)
}

// Usage returns the first node's usage of the default namespace.
func (c *LargeValueFixture) Usage() (sum fsm.Usage) {
	time.Sleep(100 * time.Millisecond) // a follower learns of a commit up to 50 ms late
	for _, r := range c.Nodes[0].Store.Replicas.All() {
		u := r.Usage(1)
		sum.Keys += u.Keys
		sum.Bytes += u.Bytes
		sum.LogicalBytes += u.LogicalBytes
		sum.Chunks += u.Chunks
	}
	return sum
}

// Delete deletes keys.
func (c *LargeValueFixture) Delete(keys ...string) {
	c.T.Helper()
	for _, key := range keys {
		_, err := c.Client.Delete(c.T.Context(), []byte(key))
		require.NoError(c.T, err)
	}
}

// RequireContents checks a key's value, or that the key is absent if want is nil.
func (c *LargeValueFixture) RequireContents(key string, want []byte) {
	c.T.Helper()
	v, err := c.Client.Get(c.T.Context(), []byte(key))
	if want == nil {
		require.ErrorIs(c.T, err, kvd.ErrNotFound)
		return
	}
	require.NoError(c.T, err)
	require.Equal(c.T, want, v.Data)
}

// RequireNothingLeft checks that no trace of any value remains once garbage has been collected.
func (c *LargeValueFixture) RequireNothingLeft() {
	c.T.Helper()
	c.RequireStored(0)
	records, references := c.Bookkeeping()
	require.Zero(c.T, records+references)
	require.Zero(c.T, c.Usage())
}

// Bookkeeping returns the numbers of blob records and references on the first node.
func (c *LargeValueFixture) Bookkeeping() (records, references int) {
	for _, r := range c.Nodes[0].Store.Replicas.All() {
		require.NoError(c.T, r.Store.ScanAux('u', nil, nil, func(_, _ []byte) (bool, error) {
			records++
			return true, nil
		}))
		refs, _, err := r.References(nil, 1<<20)
		require.NoError(c.T, err)
		references += len(refs)
	}
	return records, references
}
