package server

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/origin"
)

// A urlFixture has tokens, and two stores of which one contains the other.
type urlFixture struct {
	*writableFixture
	root string
}

func withURLs(t *testing.T, f func(*testing.T, urlFixture)) {
	virtual(t, func(t *testing.T) {
		root := t.TempDir()
		for _, name := range []string{"data/train/cats/0", "data2/0", "out/a/0", "out/b/0"} {
			require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(root, name)), 0o700))
			require.NoError(t, os.WriteFile(filepath.Join(root, name), []byte(name), 0o600))
		}
		f(t, urlFixture{root: root, writableFixture: startWritable(t, 3, 0, func(cfg *Config) {
			cfg.Stores = append(cfg.Stores, origin.DirStore("all", root), origin.DirStore("out", root+"/out"))
		})})
	})
}

// open connects to a path under the root, as an operator unless there are grants.
func (u urlFixture) open(path string, writable bool, grants ...string) (*client.Client, error) {
	cfg := u.cfg
	cfg.Namespace = "file://" + u.root + "/" + path
	cfg.Writable = writable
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
	c, err := client.Dial(u.ctx, cfg)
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

func (u urlFixture) define(name, originName string, writable bool) error {
	_, err := u.admin.CreateNamespace(u.ctx, admin.NamespaceSpec{Name: name, Origin: originName, Writable: writable})
	return err
}

func TestURLChoosesItsNamespace(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		require.NoError(t, u.define("everything", "all", false))
		require.NoError(t, u.define("train", "all/data/train", false))
		require.NoError(t, u.define("narrow", "out/a", false))
		require.NoError(t, u.define("out", "out", true))

		require.Equal(t, "everything:data/", u.place("data"))
		require.Equal(t, "everything:data2/", u.place("data2/"))
		require.Equal(t, "train:", u.place("data/train"))
		require.Equal(t, "train:cats/", u.place("data//train/./cats/"))
		require.Equal(t, "everything:data/train/", u.place("data/train", "everything"))
		require.Equal(t, "out:a/", u.place("out/a"))

		_, err := u.open("", false)
		require.ErrorIs(t, err, client.ErrInvalid, "the URL spans a writable namespace")
		require.ErrorContains(t, err, "kvctl -n out flush and kvctl namespace drop out")
		require.ErrorContains(t, err, "the name everything")
		_, err = u.open("..", false)
		require.ErrorContains(t, err, "outside the cluster's stores")
		_, err = u.open("out/a", false, "narrow")
		require.ErrorIs(t, err, client.ErrDenied, "the read-only namespace lacks the writes")
		_, err = u.open("out/a", true, "out")
		require.ErrorIs(t, err, client.ErrDenied, "the token can only read")
		_, err = u.open("data", false, "train")
		require.ErrorIs(t, err, client.ErrDenied)
		require.ErrorIs(t, u.define("inside", "all/out/b", true), client.ErrInvalid)
		require.ErrorIs(t, u.define("around", "all", true), client.ErrInvalid)
	})
}

func TestURLCreatesOneNamespace(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		_, err := u.open("out/a", true, "default")
		require.ErrorIs(t, err, client.ErrUnknownNamespace)
		require.ErrorContains(t, err, "--origin 'out/a' --writable")

		reader, err := u.open("out/a", false)
		require.NoError(t, err)
		require.False(t, reader.Writable())

		before, err := u.admin.Namespaces(u.ctx)
		require.NoError(t, err)
		var ranks sync.WaitGroup
		for _, node := range u.nodes {
			cfg := u.cfg
			cfg.Endpoints = []string{node.Address()}
			cfg.Namespace = "file://" + u.root + "/out/a"
			cfg.Writable = true
			ranks.Go(func() {
				if c, err := client.Dial(u.ctx, cfg); assert.NoError(t, err) {
					assert.NoError(t, c.Close())
				}
			})
		}
		ranks.Wait()
		after, err := u.admin.Namespaces(u.ctx)
		require.NoError(t, err)
		require.Len(t, after, len(before)+1)

		writer, err := u.open("out/a", false)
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
		require.Equal(t, "out/new", writer.Origin())
		require.Equal(t, writer.Namespace()+":", u.place("out/new"))

		require.NoError(t, u.define("everything", "all", false))
		require.Equal(t, writer.Namespace()+":1/", u.place("link/new/1"))
		require.Equal(t, "everything:link/a/", u.place("link/a"))
		_, err = u.open("link", false)
		require.ErrorIs(t, err, client.ErrInvalid, "the target spans a writable namespace")
	})
}

func TestWritableNamespacesDoNotOverlapThroughLinks(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		require.NoError(t, os.Symlink("out/a", u.root+"/to-a"))
		require.NoError(t, os.Symlink("out", u.root+"/to-out"))
		require.NoError(t, os.Symlink("data/train", u.root+"/to-train"))
		require.NoError(t, u.define("a", "out/a", true))
		require.NoError(t, u.define("train", "all/to-train", true))

		for name, other := range map[string]string{
			"all/to-a": "a", "all/to-a/inside": "a", "all/to-out": "a",
			"all/data": "train", "all/data/train": "train", "all/data/train/cats": "train",
		} {
			err := u.define("new", name, true)
			require.ErrorIs(t, err, client.ErrInvalid, name)
			require.ErrorContains(t, err, "of writable namespace "+other, name)
		}
		require.NoError(t, u.define("beside", "all/to-out/b", true))

		require.NoError(t, os.CopyFS(u.root+"/copy", os.DirFS(u.root+"/out")))
		require.NoError(t, u.define("copy", "all/copy", true), "a copy has the marks of the original")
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

func TestHungOriginDoesNotBlockAnotherNamespace(t *testing.T) {
	virtual(t, func(t *testing.T) {
		var hung atomic.Bool
		first, second := origin.DirStore("first", t.TempDir()), origin.DirStore("second", t.TempDir())
		open := first.Open
		first.Open = func(path string) (origin.Driver, error) {
			d, err := open(path)
			return hungDriver{d, &hung}, err
		}
		u := urlFixture{writableFixture: startWritable(t, 3, 0, func(cfg *Config) {
			cfg.Stores = append(cfg.Stores, first, second)
		})}
		require.NoError(t, u.define("first", "first", true))
		hung.Store(true)
		began := time.Now()
		require.NoError(t, u.define("second", "second", true))
		require.Less(t, time.Since(began), meta.Timeout)
	})
}

func TestURLWarnsOfALaterWritableNamespace(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		require.NoError(t, u.define("everything", "all", false))
		read := func(path string) *syncBuffer {
			log := &syncBuffer{}
			u.cfg.Logger = slog.New(slog.NewTextHandler(log, nil))
			u.mustOpen(path)
			return log
		}
		around, inside, beside := read("out"), read("out/a/1"), read("out/b")
		// The first session of a client need not last.
		_, err := u.admin.RotateKeys(u.ctx, "everything")
		require.NoError(t, err)
		time.Sleep(time.Minute)

		require.NoError(t, u.define("a", "out/a", true))
		time.Sleep(time.Minute)
		warning := u.root + "/out/a/ has become writable"
		require.Equal(t, 1, strings.Count(around.String(), warning))
		require.Equal(t, 1, strings.Count(inside.String(), warning))
		require.NotContains(t, beside.String(), warning)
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
			require.ErrorIs(t, err, client.ErrInvalid)
			require.ErrorContains(t, err, "names an object")
		}
		require.Equal(t, "out:a/model/", u.place("out/a/model/"))
		require.ErrorIs(t, run.Resolve(u.ctx, []byte("model"), client.Discard), client.ErrInvalid)
	})
}

func (u urlFixture) mustOpen(path string) *client.Client {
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

func TestURLRefreshesNestedNamespaces(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		add := func(name string) { require.NoError(t, os.WriteFile(u.root+"/data/train/cats/"+name, nil, 0o600)) }
		require.Equal(t, 1, u.count("data/train"))
		require.Equal(t, 1, u.count("data2"))
		child := u.mustOpen("data/train")
		parent := u.mustOpen("data")

		add("1")
		job, err := parent.Refresh(u.ctx, nil, client.RefreshOptions{})
		require.NoError(t, err)
		require.Equal(t, 2, u.count("data/train"))
		require.Len(t, job.Overlaps, 1)
		require.Equal(t, child.Namespace(), job.Overlaps[0].Namespace)

		add("2")
		job, err = child.Refresh(u.ctx, []byte("cats/"), client.RefreshOptions{})
		require.NoError(t, err)
		require.Equal(t, 3, u.count("data"))
		require.Equal(t, "train/cats/", job.Overlaps[0].Job.Prefix)

		add("3")
		_, err = parent.Evict(u.ctx, nil)
		require.NoError(t, err)
		require.Equal(t, 4, u.count("data/train"))
	})
}

func TestURLRefreshesUnlistedObjects(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		read := func() string {
			item, err := u.mustOpen("data/train").Get(u.ctx, []byte("cats/0"))
			require.NoError(t, err)
			return string(item.Data)
		}
		require.Equal(t, "data/train/cats/0", read())
		require.NoError(t, os.WriteFile(u.root+"/data/train/cats/0", []byte("new"), 0o600))
		_, err := u.mustOpen("data").Refresh(u.ctx, nil, client.RefreshOptions{})
		require.NoError(t, err)
		require.Equal(t, "new", read())
	})
}

func TestURLRefreshFailsIfAnOverlapDoes(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		require.NoError(t, u.define("wide", "all/data", false))
		require.NoError(t, u.define("train", "all/data/train", false))
		grants := []admin.Grant{{Namespace: "wide", Read: true}, {Namespace: "train", Read: true, Write: true}}
		token, _, err := u.admin.CreateToken(u.ctx, admin.TokenSpec{Name: "job", Grants: grants})
		require.NoError(t, err)
		refresh := func(namespace string) error {
			cfg := u.cfg
			cfg.Namespace = namespace
			cfg.Token = token
			cfg.TokenFile = ""
			c, err := client.Dial(u.ctx, cfg)
			require.NoError(t, err)
			defer c.Close()
			_, err = c.Refresh(u.ctx, nil, client.RefreshOptions{})
			return err
		}
		err = refresh("file://" + u.root + "/data/train")
		require.ErrorIs(t, err, client.ErrDenied)
		require.ErrorContains(t, err, "lacks write permission on namespace wide")
		require.ErrorContains(t, err, "namespace train is done")
		require.NoError(t, refresh("train"))
	})
}

func TestURLSaysWhereATagIs(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		child := u.mustOpen("data/train")
		require.Equal(t, 1, u.count("data"))
		parent := u.mustOpen("data")
		_, err := parent.Tag(u.ctx, "v1", "")
		require.NoError(t, err)

		_, err = child.At(u.ctx, "v1")
		require.ErrorIs(t, err, client.ErrUnknownRevision)
		require.ErrorContains(t, err, "belongs to file://"+u.root+"/data/ (namespace "+parent.Namespace()+")")
		_, err = child.At(u.ctx, "v2")
		require.ErrorIs(t, err, client.ErrUnknownRevision)
		require.ErrorContains(t, err, "kvctl -n file://"+u.root+"/data/train revisions")
	})
}
