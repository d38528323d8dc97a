package servertest

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
)

// A URLFixture has tokens, and two stores of which one contains the other.
type URLFixture struct {
	*WritableFixture
	Root string
}

// WithURLs runs f with a URLFixture of three nodes, in virtual time. Its root has a few files under
// data, data2 and out, each of which contains its own path.
func WithURLs(t *testing.T, f func(*testing.T, URLFixture)) { WithURLsIn(t, dirstore.New, f) }

// WithURLsIn is like [WithURLs], but defines the stores with newStore.
func WithURLsIn(t *testing.T, newStore func(dir string) origin.Store, f func(*testing.T, URLFixture)) {
	Virtual(t, func(t *testing.T) {
		root := t.TempDir()
		for _, name := range []string{"data/train/cats/0", "data2/0", "out/a/0", "out/b/0"} {
			require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(root, name)), 0o700))
			require.NoError(t, os.WriteFile(filepath.Join(root, name), []byte(name), 0o600))
		}
		f(t, URLFixture{Root: root, WritableFixture: StartWritableWithConfig(t, 3, 0, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, newStore(root), newStore(root+"/out"))
		})})
	})
}

// URL returns the canonical URL of a path under the root.
func (u URLFixture) URL(path string) string { return "file://" + filepath.Join(u.Root, path) + "/" }

// Define creates a named namespace for a path.
func (u URLFixture) Define(name, path string, writable bool) error {
	_, err := u.Admin.CreateNamespace(u.Ctx, admin.NamespaceSpec{Name: name, Origin: u.URL(path), Writable: writable})
	return err
}

// ReadWrite returns a grant to read and write a path.
func (u URLFixture) ReadWrite(path string) admin.Grant {
	return admin.Grant{Namespace: u.URL(path), Read: true, Write: true}
}

// Open connects to a path under the root, as an operator unless there are grants.
func (u URLFixture) Open(path string, writable bool, grants ...string) (*core.Client, error) {
	cfg := u.ClientConfig
	if len(grants) > 0 {
		spec := admin.TokenSpec{Name: "job"}
		for _, name := range grants {
			spec.Grants = append(spec.Grants, admin.Grant{Namespace: name, Read: true})
		}
		token, info, err := u.Admin.CreateToken(u.Ctx, spec)
		require.NoError(u.T, err)
		defer func() { require.NoError(u.T, u.Admin.RevokeToken(u.Ctx, info.ID)) }()
		cfg.Token = token
		cfg.TokenFile = ""
	}
	return u.openWith(cfg, path, writable)
}

// MustOpen opens a path for reading, as an operator.
func (u URLFixture) MustOpen(path string) *core.Client {
	u.T.Helper()
	c, err := u.Open(path, false)
	require.NoError(u.T, err)
	return c
}

// openWith connects to a path with the credentials in cfg.
func (u URLFixture) openWith(cfg core.Config, path string, writable bool) (*core.Client, error) {
	cfg.Namespace = "file://" + u.Root + "/" + path
	cfg.Writable = writable
	c, err := core.Dial(u.Ctx, cfg)
	if err == nil {
		u.T.Cleanup(func() { _ = c.Close() })
	}
	return c, err
}

// OpenAs connects to a path with a new token that has the grants.
func (u URLFixture) OpenAs(path string, writable bool, grants ...admin.Grant) (*core.Client, error) {
	token, _, err := u.Admin.CreateToken(u.Ctx, admin.TokenSpec{Name: "job-" + rand.Text(), Grants: grants})
	require.NoError(u.T, err)
	cfg := u.ClientConfig
	cfg.Token = token
	cfg.TokenFile = ""
	return u.openWith(cfg, path, writable)
}

// OpenAsTeam opens a path with a new token that may read and write the granted one.
func (u URLFixture) OpenAsTeam(granted, path string, writable bool) *core.Client {
	u.T.Helper()
	c, err := u.OpenAs(path, writable, u.ReadWrite(granted))
	require.NoError(u.T, err)
	return c
}

// EvictAs evicts a URL with a new token that has the grants.
func (u URLFixture) EvictAs(url string, grants ...admin.Grant) ([]string, error) {
	token, _, err := u.Admin.CreateToken(u.Ctx, admin.TokenSpec{Name: rand.Text(), Grants: grants})
	require.NoError(u.T, err)
	cfg := u.ClientConfig
	cfg.Token = token
	cfg.TokenFile = ""
	tenant, err := admin.Dial(cfg.Config)
	require.NoError(u.T, err)
	defer tenant.Close()
	return tenant.Evict(u.Ctx, url, admin.EvictOptions{Force: true})
}

// Read returns the value of a key.
func (u URLFixture) Read(c *core.Client, key string) string {
	u.T.Helper()
	v, err := c.Get(u.Ctx, []byte(key))
	require.NoError(u.T, err)
	return string(v.Data)
}

// Names returns all keys that a client lists.
func (u URLFixture) Names(c *core.Client, opts ...core.ListOption) (keys []string) {
	u.T.Helper()
	for item, err := range c.List(u.Ctx, nil, append(opts, core.KeysOnly())...) {
		require.NoError(u.T, err)
		keys = append(keys, string(item.Key))
	}
	return keys
}

// Count returns the number of objects that a new job finds under a path.
func (u URLFixture) Count(path string) int {
	u.T.Helper()
	listing, err := u.MustOpen(path).Listing(u.Ctx, nil)
	require.NoError(u.T, err)
	return int(listing.Len())
}
