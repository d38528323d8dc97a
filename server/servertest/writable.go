package servertest

import (
	"crypto/rand"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/storage/layout"
)

// WritableFixture adds the namespace "runs", which writes back to the directory of a CacheFixture.
// Its cluster requires tokens, so nodes must authenticate what they ask of each other.
type WritableFixture struct {
	*CacheFixture
	Runs    *core.Client
	Refusal atomic.Pointer[error]
	Parts   atomic.Int64
	Broken  [12]atomic.Bool // by node
}

// StartWritable starts a WritableFixture. A dirtyLimit of 0 selects the default. Each function in
// change modifies the store of "runs".
func StartWritable(t *testing.T, nodes int, dirtyLimit uint64, change ...func(*origin.Store)) *WritableFixture {
	return StartWritableWithConfig(t, nodes, dirtyLimit, func(cfg *server.Config) {
		for _, f := range change {
			f(&cfg.Stores[len(cfg.Stores)-1])
		}
	})
}

// StartWritableWithConfig is like StartWritable, but can change all of a node's configuration.
func StartWritableWithConfig(t *testing.T, nodes int, dirtyLimit uint64, change func(*server.Config)) *WritableFixture {
	w := &WritableFixture{}
	auth := server.AuthConfig{
		Mode:           server.AuthTokens,
		RootTokenFile:  SecretFile(t, RootToken),
		PeerSecretFile: SecretFile(t, PeerSecret),
		AllowPlaintext: true,
	}
	w.CacheFixture = StartCache(t, nodes, func(cfg *server.Config) {
		cfg.Auth = auth
		broken := &w.Broken[max(FounderID(cfg), 1)-1]
		cfg.Stores = append(cfg.Stores, origin.Store{URL: "s3://writable/", Open: func(path string) (origin.Driver, error) {
			dir, err := dirstore.New(w.Dir).Open(path)
			return refusingDriver{dir, &w.Refusal, &w.Parts, broken}, err
		}})
		change(cfg)
	})
	_, err := w.Admin.CreateNamespace(w.Ctx,
		admin.NamespaceSpec{Name: "runs", Origin: "s3://writable", Writable: true, DirtyLimit: dirtyLimit})
	require.NoError(t, err)
	w.Runs = w.Dial("runs")
	return w
}

// WithWritable runs f with a WritableFixture, in virtual time.
func WithWritable(t *testing.T, nodes int, dirtyLimit uint64, f func(*testing.T, *WritableFixture)) {
	Virtual(t, func(t *testing.T) { f(t, StartWritable(t, nodes, dirtyLimit)) })
}

// DropRuns drops "runs", so that the directories of its bucket can have grants and namespaces of their own.
func (w *WritableFixture) DropRuns() {
	require.NoError(w.T, w.Runs.Close())
	require.NoError(w.T, w.Admin.DropNamespace(w.Ctx, "runs"))
}

// Grant returns a new token that may read and write a URL, and its ID.
func (w *WritableFixture) Grant(url string) (token, id string) {
	token, info, err := w.Admin.CreateToken(w.Ctx, admin.TokenSpec{
		Name: rand.Text(), Grants: []admin.Grant{{Namespace: url, Read: true, Write: true}},
	})
	require.NoError(w.T, err)
	return token, info.ID
}

// Store writes a value to "runs", and returns its version.
func (w *WritableFixture) Store(key string, value []byte, opts ...core.WriteOption) uint64 {
	version, err := w.Runs.Put(w.Ctx, []byte(key), value, opts...)
	require.NoError(w.T, err)
	return version
}

// Remove deletes keys from "runs".
func (w *WritableFixture) Remove(keys ...string) {
	for _, key := range keys {
		_, err := w.Runs.Delete(w.Ctx, []byte(key))
		require.NoError(w.T, err)
	}
}

// Flush waits until the origin has all writes to "runs".
func (w *WritableFixture) Flush() { require.NoError(w.T, w.Runs.Flush(w.Ctx, nil, nil)) }

// HoldUploads keeps later changes in the queue until the returned function is called.
func (w *WritableFixture) HoldUploads() (release func()) {
	w.Refusal.Store(&origin.ErrUnavailable)
	w.Store("held", nil)
	return func() {
		w.Refusal.Store(nil)
		w.Remove("held")
		w.Flush()
	}
}

// RequireValue checks the value of a key in "runs".
func (w *WritableFixture) RequireValue(key string, want []byte) {
	v, err := w.Runs.Get(w.Ctx, []byte(key))
	require.NoError(w.T, err)
	require.True(w.T, string(want) == string(v.Data), "%s has other contents", key)
}

// Stat returns the metadata of a key in "runs".
func (w *WritableFixture) Stat(key string) kvd.Info {
	info, err := w.Runs.Stat(w.Ctx, []byte(key))
	require.NoError(w.T, err)
	return info
}

// Names lists the namespace. Dirty keys end in an asterisk.
func (w *WritableFixture) Names(prefix string, opts ...core.ListOption) (names []string) {
	for item, err := range w.Runs.List(w.Ctx, []byte(prefix), append(opts, core.KeysOnly())...) {
		require.NoError(w.T, err)
		name := string(item.Key)
		if item.Dirty {
			name += "*"
		}
		names = append(names, name)
	}
	return names
}

// Record returns the manifest under a write-back key, and whether the key has a record at all.
func (w *WritableFixture) Record(key string) (m layout.Manifest, found bool) {
	ns := w.Nodes[0].Cluster.Namespaces.ByName("runs")
	stored := layout.WriteBackKey(ns.GetId(), []byte(key))
	resp, err := w.Nodes[w.LeaderOf(w.ShardOf(stored))].Store.KV.ReadRecord(w.Ctx,
		&kvdv1.GetRequest{NamespaceId: ns.GetId(), Key: stored})
	require.NoError(w.T, err)
	m, _ = layout.DecodeManifest(resp.GetManifest())
	return m, resp.GetFound()
}
