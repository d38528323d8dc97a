package server

import (
	"context"
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/testutil"
)

// A urlFixture has tokens, and two stores of which one contains the other.
type urlFixture struct {
	*writableFixture
	root string
}

func withURLs(t *testing.T, f func(*testing.T, urlFixture)) { withURLsIn(t, origin.DirStore, f) }

func withURLsIn(t *testing.T, newStore func(dir string) origin.Store, f func(*testing.T, urlFixture)) {
	virtual(t, func(t *testing.T) {
		root := t.TempDir()
		for _, name := range []string{"data/train/cats/0", "data2/0", "out/a/0", "out/b/0"} {
			require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(root, name)), 0o700))
			require.NoError(t, os.WriteFile(filepath.Join(root, name), []byte(name), 0o600))
		}
		f(t, urlFixture{root: root, writableFixture: startWritable(t, 3, 0, func(cfg *Config) {
			cfg.Stores = append(cfg.Stores, newStore(root), newStore(root+"/out"))
		})})
	})
}

// open connects to a path under the root, as an operator unless there are grants.
func (u urlFixture) open(path string, writable bool, grants ...string) (*core.Client, error) {
	cfg := u.cfg
	if len(grants) > 0 {
		spec := admin.TokenSpec{Name: "job"}
		for _, name := range grants {
			spec.Grants = append(spec.Grants, admin.Grant{Namespace: name, Read: true})
		}
		token, info, err := u.admin.CreateToken(u.ctx, spec)
		require.NoError(u.t, err)
		defer func() { require.NoError(u.t, u.admin.RevokeToken(u.ctx, info.ID)) }()
		cfg.Token = token
		cfg.TokenFile = ""
	}
	return u.openWith(cfg, path, writable)
}

func (u urlFixture) openWith(cfg core.Config, path string, writable bool) (*core.Client, error) {
	cfg.Namespace = "file://" + u.root + "/" + path
	cfg.Writable = writable
	c, err := core.Dial(u.ctx, cfg)
	if err == nil {
		u.t.Cleanup(func() { _ = c.Close() })
	}
	return c, err
}

// place returns the namespace and prefix of a path, as NAMESPACE:PREFIX.
func (u urlFixture) place(path string, grants ...string) string {
	u.t.Helper()
	c, err := u.open(path, false, grants...)
	require.NoError(u.t, err)
	return c.Namespace() + ":" + c.Prefix()
}

// url returns the canonical URL of a path under the root.
func (u urlFixture) url(path string) string { return "file://" + filepath.Join(u.root, path) + "/" }

func (u urlFixture) define(name, path string, writable bool) error {
	_, err := u.admin.CreateNamespace(u.ctx, admin.NamespaceSpec{Name: name, Origin: u.url(path), Writable: writable})
	return err
}

func TestURLChoosesItsNamespace(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		require.NoError(t, u.define("everything", "", false))
		require.NoError(t, u.define("train", "data/train", false))
		require.NoError(t, u.define("narrow", "out/a", false))
		require.NoError(t, u.define("out", "out", true))

		require.Equal(t, "everything:data/", u.place("data"))
		require.Equal(t, "everything:data2/", u.place("data2/"))
		require.Equal(t, "train:", u.place("data/train"))
		require.Equal(t, "train:cats/", u.place("data//train/./cats/"))
		require.Equal(t, "everything:data/train/", u.place("data/train", "everything"))
		require.Equal(t, "out:a/", u.place("out/a"))

		require.Equal(t, "everything:", u.place(""))
		_, err := u.open("..", false)
		require.ErrorContains(t, err, "not set up to reach this URL")
		_, err = u.open("out/a", true, "out")
		require.ErrorIs(t, err, kvd.ErrDenied, "the token can only read")
		_, err = u.open("data", false, "train")
		require.ErrorIs(t, err, kvd.ErrDenied)
		require.ErrorIs(t, u.define("inside", "out/b", true), kvd.ErrInvalid)
		require.ErrorIs(t, u.define("around", "", true), kvd.ErrInvalid)
	})
}

func TestURLCreatesOneNamespace(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		_, err := u.open("out/a", true, "default")
		require.ErrorIs(t, err, kvd.ErrDenied)
		require.ErrorContains(t, err, "the grant "+u.url("out/a")+":read,write")

		before, err := u.admin.Namespaces(u.ctx)
		require.NoError(t, err)
		var ranks sync.WaitGroup
		for _, node := range u.nodes {
			cfg := u.cfg
			cfg.Endpoints = []string{node.Address()}
			cfg.Namespace = "file://" + u.root + "/out/a"
			cfg.Writable = true
			ranks.Go(func() {
				if c, err := core.Dial(u.ctx, cfg); assert.NoError(t, err) {
					assert.NoError(t, c.Close())
				}
			})
		}
		ranks.Wait()
		after, err := u.admin.Namespaces(u.ctx)
		require.NoError(t, err)
		require.Len(t, after, len(before)+1)

		require.False(t, u.mustOpen("out/a").Writable(), "whatever others have opened")
		writer, err := u.open("out/a", true)
		require.NoError(t, err)
		_, err = writer.Put(u.ctx, []byte("model"), []byte("weights"))
		require.NoError(t, err)
		require.NoError(t, writer.Flush(u.ctx, nil, nil))
		require.FileExists(t, u.root+"/out/a/model")
	})
}

func TestURLFollowsSymbolicLinks(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		require.NoError(t, os.Symlink("out", u.root+"/link"))
		writer, err := u.open("link/new", true)
		require.NoError(t, err)
		require.Equal(t, u.url("out/new"), writer.Origin()+writer.Prefix())
		u.write(writer, "model", "weights")

		require.NoError(t, u.define("everything", "", false))
		require.Equal(t, writer.Namespace()+":new/1/", u.place("link/new/1"))
		require.Equal(t, "weights", u.read(u.mustOpen("link"), "new/model"))
	})
}

func TestWritableNamespacesDoNotOverlapThroughLinks(t *testing.T) {
	// In other stores, no namespace can begin behind a link.
	unconfined := func(dir string) origin.Store { return origin.DirStore(dir).Unconfined() }
	withURLsIn(t, unconfined, func(t *testing.T, u urlFixture) {
		require.NoError(t, os.Symlink("out/a", u.root+"/to-a"))
		require.NoError(t, os.Symlink("out", u.root+"/to-out"))
		require.NoError(t, os.Symlink("data/train", u.root+"/to-train"))
		require.NoError(t, u.define("a", "out/a", true))
		require.NoError(t, u.define("train", "to-train", true))

		for name, other := range map[string]string{
			"to-a": "a", "to-a/inside": "a", "to-out": "a",
			"data": "train", "data/train": "train", "data/train/cats": "train",
		} {
			err := u.define("new", name, true)
			require.ErrorIs(t, err, kvd.ErrInvalid, name)
			require.Regexp(t, "(of writable namespace|has the name) "+other, err, name)
		}
		require.NoError(t, u.define("beside", "to-out/b", true))

		require.NoError(t, os.CopyFS(u.root+"/copy", os.DirFS(u.root+"/out")))
		require.NoError(t, u.define("copy", "copy", true), "a copy has the marks of the original")
	})
}

// hungDriver never answers a Stat while a flag is set.
type hungDriver struct {
	origin.Driver
	hung *atomic.Bool
}

func (d hungDriver) Stat(ctx context.Context, key string) (origin.Object, error) {
	if d.hung.Load() {
		<-ctx.Done()
		return origin.Object{}, ctx.Err()
	}
	return d.Driver.Stat(ctx, key)
}

func TestOverlapCheckThatTimesOutCanBeRetried(t *testing.T) {
	testutil.Slow(t)
	virtual(t, func(t *testing.T) {
		var hung atomic.Bool
		first, second := origin.DirStore(t.TempDir()), origin.DirStore(t.TempDir())
		unrelated := origin.Store{URL: "s3://unrelated/", Open: origin.DirStore(t.TempDir()).Open}
		open := first.Open
		first.Open = func(path string) (origin.Driver, error) {
			d, err := open(path)
			return hungDriver{d, &hung}, err
		}
		u := urlFixture{writableFixture: startWritable(t, 3, 0, func(cfg *Config) {
			cfg.Stores = append(cfg.Stores, first, second, unrelated)
		})}
		define := func(name, url string) error {
			_, err := u.admin.CreateNamespace(u.ctx, admin.NamespaceSpec{Name: name, Origin: url, Writable: true})
			return err
		}
		require.NoError(t, define("first", first.URL))
		hung.Store(true)
		require.NoError(t, define("unrelated", unrelated.URL))
		err := define("second", second.URL)
		require.ErrorContains(t, err, "the check for an overlap")
		// The client retries by itself, so its last attempt may be in flight at the deadline.
		require.True(t, core.Retryable(err) || errors.Is(err, kvd.ErrOutcomeUnknown), err)
		hung.Store(false)
		require.NoError(t, define("second", second.URL))
	})
}

// job connects to a path with a new token that has the grants.
func (u urlFixture) job(path string, writable bool, grants ...admin.Grant) (*core.Client, error) {
	token, _, err := u.admin.CreateToken(u.ctx, admin.TokenSpec{Name: "job-" + rand.Text(), Grants: grants})
	require.NoError(u.t, err)
	cfg := u.cfg
	cfg.Token = token
	cfg.TokenFile = ""
	return u.openWith(cfg, path, writable)
}

func TestNameIsAnAlias(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		u.team("data", "data", false)
		running := u.mustOpen("data")
		require.Equal(t, 1, u.count("data"))
		revision, err := running.Tag(u.ctx, "v1", "")
		require.NoError(t, err)
		_, err = running.Get(u.ctx, []byte("train/cats/0"))
		require.NoError(t, err)
		writer, err := u.open("out", true)
		require.NoError(t, err)

		_, err = u.admin.CreateNamespace(u.ctx, admin.NamespaceSpec{Name: "fast", Origin: u.url("data"), TwoSidedOnly: true})
		require.ErrorContains(t, err, "already cached with other settings")
		spec := admin.NamespaceSpec{Name: "pets", Origin: u.url("data"), MemoryQuota: 64 << 20}
		named, err := u.admin.CreateNamespace(u.ctx, spec)
		require.NoError(t, err)
		require.Equal(t, running.Namespace(), named.Origin)
		require.Equal(t, spec.MemoryQuota, named.MemoryQuota)
		require.ErrorContains(t, u.define("second", "data", false), "already has the name pets")
		require.ErrorIs(t, u.define("pets", "data2", false), kvd.ErrAlreadyExists)
		require.NoError(t, u.define("saves", "out", true))
		// Clients that were opened before must be able to open new sessions.
		for _, name := range []string{u.url("data"), "saves"} {
			_, err = u.admin.RotateKeys(u.ctx, name)
			require.NoError(t, err)
		}

		require.NoError(t, os.RemoveAll(u.root+"/data"))
		for _, c := range []*core.Client{running, u.dial("pets"), u.mustOpen("data")} {
			view, err := c.At(u.ctx, "v1")
			require.NoError(t, err)
			require.Equal(t, revision, view.Revision())
			_, err = view.Get(u.ctx, []byte("train/cats/0"))
			require.NoError(t, err, "the object is still cached")
		}
		require.Equal(t, "pets:", u.place("data", "pets"))
		require.Equal(t, "pets:", u.place("data", named.Origin))
		_, err = writer.Put(u.ctx, []byte("model"), []byte("weights"))
		require.NoError(t, err)
		require.NoError(t, u.dial("saves").Flush(u.ctx, nil, nil))
		require.FileExists(t, u.root+"/out/model")
	})
}

func TestGrantOnURL(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		data := admin.Grant{Namespace: "file://" + u.root + "/data", Read: true}
		runs := admin.Grant{Namespace: u.url("out/a"), Read: true, Write: true}
		reader, err := u.job("data/train", false, data)
		require.NoError(t, err)
		require.Equal(t, u.url("data"), reader.Origin(), "the namespace begins at the grant")
		_, err = reader.Get(u.ctx, []byte("cats/0"))
		require.NoError(t, err)
		writer, err := u.job("out/a/1", true, runs)
		require.NoError(t, err)
		_, err = writer.Put(u.ctx, []byte("model"), nil)
		require.NoError(t, err)

		require.NoError(t, os.Symlink("../data2", u.root+"/data/link"))
		linked, err := u.job("data/link", false, data)
		require.NoError(t, err)
		_, err = linked.Get(u.ctx, []byte("0"))
		require.Error(t, err, "a link does not lead out of a grant")
		for path, writable := range map[string]bool{"data2": false, "": false, "data": true} {
			_, err = u.job(path, writable, data)
			require.ErrorIs(t, err, kvd.ErrDenied, path)
		}
	})
}

func TestGrantedDirectoryReplacedByLink(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		grant := func(path string) admin.Grant { return admin.Grant{Namespace: u.url(path), Read: true, Write: true} }
		running, err := u.job("out/a", true, grant("out/a"))
		require.NoError(t, err)
		require.NoError(t, os.RemoveAll(u.root+"/out/a"))
		require.NoError(t, os.Symlink("b", u.root+"/out/a"))
		_, err = running.Get(u.ctx, []byte("0"))
		require.ErrorContains(t, err, "symbolic link")

		require.NoError(t, os.Symlink("b", u.root+"/out/unused"))
		for _, writable := range []bool{false, true} {
			_, err = u.job("out/unused", writable, grant("out/unused"))
			require.ErrorContains(t, err, "symbolic link")
		}
		entries, err := os.ReadDir(u.root + "/out/b")
		require.NoError(t, err)
		require.Len(t, entries, 1)
	})
}

func TestErrorsHideOtherTenants(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		denial := func() string {
			_, err := u.open("data2", false, "default")
			require.ErrorIs(t, err, kvd.ErrDenied)
			_, text, _ := strings.Cut(err.Error(), "may not")
			return text
		}
		unused := denial()
		require.NoError(t, u.define("secret-data", "data2", false))
		require.Equal(t, unused, denial())

		require.NoError(t, u.define("secret-runs", "out/secret", true))
		require.NoError(t, u.define("out", "out", false))
		u.dial("secret-runs")
		_, err := u.team("out", "out", true).Put(u.ctx, []byte("secret/model"), nil)
		require.ErrorIs(t, err, kvd.ErrDenied)
		require.NotContains(t, err.Error(), "secret-runs")
		reader, err := u.job("out", false, admin.Grant{Namespace: "out", Read: true})
		require.NoError(t, err)
		_, err = reader.Get(u.ctx, []byte("secret/model"))
		require.ErrorIs(t, err, kvd.ErrNotFound)
		require.NotContains(t, err.Error(), "secret-runs")

		require.NoError(t, u.define("secret-all", "", false))
		u.team("data", "data", false)
		evicted, err := u.evictAs(u.url("data"), u.grant("data"))
		require.NoError(t, err)
		require.Equal(t, []string{u.url("data")}, evicted)
	})
}

func TestURLInsideANamespace(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		require.NoError(t, u.define("out", "out", true))
		run, err := u.open("out/a", true)
		require.NoError(t, err)
		_, err = run.Put(u.ctx, []byte("model"), []byte("weights"))
		require.NoError(t, err)

		for _, object := range []string{"out/a/0", "out/a/model"} {
			_, err = u.open(object, false)
			require.ErrorIs(t, err, kvd.ErrInvalid)
			require.ErrorContains(t, err, "names an object")
		}
		require.Equal(t, "out:a/model/", u.place("out/a/model/"))
		require.NoError(t, run.Flush(u.ctx, nil, nil))
		require.ErrorIs(t, run.Resolve(u.ctx, []byte("model"), core.Discard), kvd.ErrNotFound)
	})
}

func (u urlFixture) mustOpen(path string) *core.Client {
	u.t.Helper()
	c, err := u.open(path, false)
	require.NoError(u.t, err)
	return c
}

// count returns the number of objects that a new job finds under a path.
func (u urlFixture) count(path string) int {
	u.t.Helper()
	listing, err := u.mustOpen(path).Listing(u.ctx, nil)
	require.NoError(u.t, err)
	return int(listing.Len())
}

func TestURLTakesThePlaceOfAName(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		const dir = "out/my runs"
		url := u.url(dir)
		writer, err := u.job(dir, true, admin.Grant{Namespace: url, Read: true, Write: true})
		require.NoError(t, err)
		require.Equal(t, url, writer.Namespace())
		_, err = writer.Put(u.ctx, []byte("model"), []byte("weights"))
		require.NoError(t, err)
		require.NoError(t, writer.Flush(u.ctx, nil, nil))
		var written float64
		for _, n := range u.nodes {
			written += counted(t, n, "kvd_put_bytes_total", url)
		}
		require.Positive(t, written, "the metrics have the URL as their label")

		ns, err := u.admin.UpdateNamespace(u.ctx, url, admin.NamespaceUpdate{DirtyLimit: new(uint64(1 << 30))})
		require.NoError(t, err)
		require.Equal(t, url, ns.Name)
		require.ErrorIs(t, u.define(u.url("data"), "data2", false), kvd.ErrInvalid, "a URL can only name itself")
	})
}

func TestNestedURLs(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		_, err := u.job("out/b", true, admin.Grant{Namespace: u.url("out/b"), Read: true, Write: true})
		require.NoError(t, err)
		reader, err := u.job("out", false,
			admin.Grant{Namespace: u.url("out"), Read: true},
			admin.Grant{Namespace: u.url("out/a"), Read: true, Write: true})
		require.NoError(t, err)
		require.Equal(t, []string{u.url("out/a"), u.url("out/b")}, reader.NestedURLs())
		require.Empty(t, u.team("out/a", "out/a", false).NestedURLs())
		require.Equal(t, []string{u.url("out/a"), u.url("out/b")}, u.mustOpen("out").NestedURLs())
	})
}
