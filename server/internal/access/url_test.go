package access_test

import (
	"context"
	"errors"
	"os"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// placeOf returns the namespace and prefix of a path, as NAMESPACE:PREFIX.
func placeOf(u servertest.URLFixture, path string, grants ...string) string {
	u.T.Helper()
	c, err := u.Open(path, false, grants...)
	require.NoError(u.T, err)
	return c.Namespace() + ":" + c.Prefix()
}

func TestURLChoosesItsNamespace(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		require.NoError(t, u.Define("train", "data/train", false))
		require.NoError(t, u.Define("out", "out", true))

		require.Equal(t, u.URL("")+":data/", placeOf(u, "data"))
		require.Equal(t, u.URL("")+":data2/", placeOf(u, "data2/"))
		require.Equal(t, "train:", placeOf(u, "data/train"))
		require.Equal(t, "train:cats/", placeOf(u, "data//train/./cats/"))
		require.Equal(t, "train:", placeOf(u, "data/train", u.URL("data/train")))
		require.Equal(t, "out:a/", placeOf(u, "out/a"))

		require.Equal(t, u.URL("")+":", placeOf(u, ""))
		_, err := u.Open("..", false)
		require.ErrorContains(t, err, "not set up to reach this URL")
		_, err = u.Open("out/a", true, "out")
		require.ErrorIs(t, err, kvd.ErrDenied, "the token can only read")
		_, err = u.Open("data", false, "train")
		require.ErrorIs(t, err, kvd.ErrDenied)
		require.ErrorIs(t, u.Define("inside", "out/b", false), kvd.ErrInvalid)
		require.ErrorIs(t, u.Define("around", "", true), kvd.ErrInvalid)
	})
}

func TestURLCreatesOneNamespace(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		_, err := u.Open("out/a", true, "default")
		require.ErrorIs(t, err, kvd.ErrDenied)
		require.ErrorContains(t, err, "--grant "+u.URL("out/a")+":read,write")

		before, err := u.Admin.Namespaces(u.Ctx)
		require.NoError(t, err)
		var ranks sync.WaitGroup
		for _, node := range u.Nodes {
			cfg := u.ClientConfig
			cfg.Endpoints = []string{node.Address()}
			cfg.Namespace = "file://" + u.Root + "/out/a"
			cfg.Writable = true
			ranks.Go(func() {
				if c, err := core.Dial(u.Ctx, cfg); assert.NoError(t, err) {
					assert.NoError(t, c.Close())
				}
			})
		}
		ranks.Wait()
		after, err := u.Admin.Namespaces(u.Ctx)
		require.NoError(t, err)
		require.Len(t, after, len(before)+1)

		require.False(t, u.MustOpen("out/a").Writable(), "whatever others have opened")
		writer, err := u.Open("out/a", true)
		require.NoError(t, err)
		_, err = writer.Put(u.Ctx, []byte("model"), []byte("weights"))
		require.NoError(t, err)
		require.NoError(t, writer.Flush(u.Ctx, nil, nil))
		require.FileExists(t, u.Root+"/out/a/model")
	})
}

func TestURLFollowsSymbolicLinks(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		require.NoError(t, os.Symlink("out", u.Root+"/link"))
		writer, err := u.Open("link/new", true)
		require.NoError(t, err)
		require.Equal(t, u.URL("out/new"), writer.Origin()+writer.Prefix())
		writeKey(u, writer, "model", "weights")

		require.Equal(t, writer.Namespace()+":new/1/", placeOf(u, "link/new/1"))
		require.Equal(t, "weights", u.Read(u.MustOpen("link"), "new/model"))
	})
}

func TestWritableNamespacesDoNotOverlapThroughLinks(t *testing.T) {
	// In other stores, no namespace can begin behind a link.
	unconfined := func(dir string) origin.Store { return dirstore.New(dir).Unconfined() }
	servertest.WithURLsIn(t, unconfined, func(t *testing.T, u servertest.URLFixture) {
		require.NoError(t, os.Symlink("out/a", u.Root+"/to-a"))
		require.NoError(t, os.Symlink("out", u.Root+"/to-out"))
		require.NoError(t, os.Symlink("data/train", u.Root+"/to-train"))
		require.NoError(t, u.Define("a", "out/a", true))
		require.NoError(t, u.Define("train", "to-train", true))

		for name, other := range map[string]string{
			"to-a": "a", "to-a/inside": "a", "to-out": "a",
			"data": "train", "data/train": "train", "data/train/cats": "train",
		} {
			err := u.Define("new", name, true)
			require.ErrorIs(t, err, kvd.ErrInvalid, name)
			require.Regexp(t, "(of writable namespace|has the name|of namespace) "+other, err, name)
		}
		require.NoError(t, u.Define("beside", "to-out/b", true))

		require.NoError(t, os.CopyFS(u.Root+"/copy", os.DirFS(u.Root+"/out")))
		require.NoError(t, u.Define("copy", "copy", true), "a copy has the marks of the original")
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
	servertest.Virtual(t, func(t *testing.T) {
		var hung atomic.Bool
		first, second := dirstore.New(t.TempDir()), dirstore.New(t.TempDir())
		unrelated := origin.Store{URL: "s3://unrelated/", Open: dirstore.New(t.TempDir()).Open}
		open := first.Open
		first.Open = func(path string) (origin.Driver, error) {
			d, err := open(path)
			return hungDriver{d, &hung}, err
		}
		u := servertest.URLFixture{WritableFixture: servertest.StartWritableWithConfig(t, 3, 0, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, first, second, unrelated)
		})}
		define := func(name, url string) error {
			_, err := u.Admin.CreateNamespace(u.Ctx, admin.NamespaceSpec{Name: name, Origin: url, Writable: true})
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

func TestNameIsAnAlias(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		u.OpenAsTeam("data", "data", false)
		running := u.MustOpen("data")
		require.Equal(t, 1, u.Count("data"))
		revision, err := running.Tag(u.Ctx, "v1", "")
		require.NoError(t, err)
		_, err = running.Get(u.Ctx, []byte("train/cats/0"))
		require.NoError(t, err)
		writer, err := u.Open("out", true)
		require.NoError(t, err)

		_, err = u.Admin.CreateNamespace(u.Ctx, admin.NamespaceSpec{Name: "fast", Origin: u.URL("data"), TwoSidedOnly: true})
		require.ErrorContains(t, err, "already cached with other settings")
		spec := admin.NamespaceSpec{Name: "pets", Origin: u.URL("data"), MemoryQuota: 64 << 20}
		named, err := u.Admin.CreateNamespace(u.Ctx, spec)
		require.NoError(t, err)
		require.Equal(t, running.Namespace(), named.Origin)
		require.Equal(t, spec.MemoryQuota, named.MemoryQuota)
		require.ErrorContains(t, u.Define("second", "data", false), "already has the name pets")
		require.ErrorIs(t, u.Define("pets", "data2", false), kvd.ErrAlreadyExists)
		require.NoError(t, u.Define("saves", "out", true))
		// Clients that were opened before must be able to open new sessions.
		for _, name := range []string{u.URL("data"), "saves"} {
			_, err = u.Admin.RotateKeys(u.Ctx, name)
			require.NoError(t, err)
		}

		require.NoError(t, os.RemoveAll(u.Root+"/data"))
		for _, c := range []*core.Client{running, u.Dial("pets"), u.MustOpen("data")} {
			view, err := c.At(u.Ctx, "v1")
			require.NoError(t, err)
			require.Equal(t, revision, view.Revision())
			_, err = view.Get(u.Ctx, []byte("train/cats/0"))
			require.NoError(t, err, "the object is still cached")
		}
		require.Equal(t, "pets:", placeOf(u, "data", "pets"))
		require.Equal(t, "pets:", placeOf(u, "data", named.Origin))
		_, err = writer.Put(u.Ctx, []byte("model"), []byte("weights"))
		require.NoError(t, err)
		require.NoError(t, u.Dial("saves").Flush(u.Ctx, nil, nil))
		require.FileExists(t, u.Root+"/out/model")
	})
}

func TestGrantOnURL(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		data := admin.Grant{Namespace: "file://" + u.Root + "/data", Read: true}
		runs := admin.Grant{Namespace: u.URL("out/a"), Read: true, Write: true}
		reader, err := u.OpenAs("data/train", false, data)
		require.NoError(t, err)
		require.Equal(t, u.URL("data"), reader.Origin(), "the namespace begins at the grant")
		_, err = reader.Get(u.Ctx, []byte("cats/0"))
		require.NoError(t, err)
		writer, err := u.OpenAs("out/a/1", true, runs)
		require.NoError(t, err)
		_, err = writer.Put(u.Ctx, []byte("model"), nil)
		require.NoError(t, err)

		require.NoError(t, os.Symlink("../data2", u.Root+"/data/link"))
		linked, err := u.OpenAs("data/link", false, data)
		require.NoError(t, err)
		_, err = linked.Get(u.Ctx, []byte("0"))
		require.Error(t, err, "a link does not lead out of a grant")
		for path, writable := range map[string]bool{"data2": false, "": false, "data": true} {
			_, err = u.OpenAs(path, writable, data)
			require.ErrorIs(t, err, kvd.ErrDenied, path)
		}
	})
}

func TestGrantedDirectoryReplacedByLink(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		grant := func(path string) admin.Grant { return admin.Grant{Namespace: u.URL(path), Read: true, Write: true} }
		running, err := u.OpenAs("out/a", true, grant("out/a"))
		require.NoError(t, err)
		require.NoError(t, os.RemoveAll(u.Root+"/out/a"))
		require.NoError(t, os.Symlink("b", u.Root+"/out/a"))
		_, err = running.Get(u.Ctx, []byte("0"))
		require.ErrorContains(t, err, "symbolic link")

		require.NoError(t, os.Symlink("b", u.Root+"/out/unused"))
		for _, writable := range []bool{false, true} {
			_, err = u.OpenAs("out/unused", writable, grant("out/unused"))
			require.ErrorContains(t, err, "symbolic link")
		}
		entries, err := os.ReadDir(u.Root + "/out/b")
		require.NoError(t, err)
		require.Len(t, entries, 1)
	})
}

func TestErrorsHideOtherTenants(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		denial := func() string {
			_, err := u.Open("data2", false, "default")
			require.ErrorIs(t, err, kvd.ErrDenied)
			_, text, _ := strings.Cut(err.Error(), "may not")
			return regexp.MustCompile(`job-\w+`).ReplaceAllString(text, "job") // each call has a new token
		}
		unused := denial()
		require.NoError(t, u.Define("secret-data", "data2", false))
		require.Equal(t, unused, denial())

		u.MustOpen("")
		u.OpenAsTeam("data", "data", false)
		evicted, err := u.EvictAs(u.URL("data"), u.ReadWrite("data"))
		require.NoError(t, err)
		require.Equal(t, []string{u.URL("data")}, evicted)
	})
}

func TestURLInsideANamespace(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		require.NoError(t, u.Define("out", "out", true))
		run, err := u.Open("out/a", true)
		require.NoError(t, err)
		_, err = run.Put(u.Ctx, []byte("model"), []byte("weights"))
		require.NoError(t, err)

		for _, object := range []string{"out/a/0", "out/a/model"} {
			_, err = u.Open(object, false)
			require.ErrorIs(t, err, kvd.ErrInvalid)
			require.ErrorContains(t, err, "names an object")
		}
		require.Equal(t, "out:a/model/", placeOf(u, "out/a/model/"))
		require.NoError(t, run.Flush(u.Ctx, nil, nil))
		require.ErrorIs(t, run.Resolve(u.Ctx, []byte("model"), core.Discard), kvd.ErrNotFound)
	})
}

func TestURLTakesThePlaceOfAName(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		const dir = "out/my runs"
		url := u.URL(dir)
		writer, err := u.OpenAs(dir, true, admin.Grant{Namespace: url, Read: true, Write: true})
		require.NoError(t, err)
		require.Equal(t, url, writer.Namespace())
		_, err = writer.Put(u.Ctx, []byte("model"), []byte("weights"))
		require.NoError(t, err)
		require.NoError(t, writer.Flush(u.Ctx, nil, nil))
		var written float64
		for _, n := range u.Nodes {
			written += servertest.Metric(t, n, "kvd_put_bytes_total", url)
		}
		require.Positive(t, written, "the metrics have the URL as their label")

		ns, err := u.Admin.UpdateNamespace(u.Ctx, url, admin.NamespaceUpdate{DirtyLimit: new(uint64(1 << 30))})
		require.NoError(t, err)
		require.Equal(t, url, ns.Name)
		require.ErrorIs(t, u.Define(u.URL("data"), "data2", false), kvd.ErrInvalid, "a URL can only name itself")
	})
}

func TestNestedURLs(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		require.NoError(t, addGrant(u, "out/b"))
		require.Empty(t, u.OpenAsTeam("out/a", "out/a", false).NestedURLs())
		require.Equal(t, []string{u.URL("out/a"), u.URL("out/b")}, u.MustOpen("out").NestedURLs())
	})
}

// A grant on the name of a file covers a directory of that name, so the spelling is not at fault.
func TestEmptyGrantMayHideAFile(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		const advice = "if you mean a file"
		granted := u.OpenAsTeam("out/a", "out/a", false)
		require.Contains(t, granted.EmptyRemedy(""), advice)
		require.NotContains(t, granted.EmptyRemedy("part"), advice)
		require.NotContains(t, u.MustOpen("out/b").EmptyRemedy(""), advice)
	})
}

// To read a file, kvctl opens the file's directory. Advice to open the grant instead would lead back to the file.
func TestDenialAboveAGrantOnAFile(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		_, err := u.OpenAs("out", false, u.ReadWrite("out/model"))
		require.ErrorContains(t, err, "open one of its grants instead, such as "+u.URL("out/model"))
		require.ErrorContains(t, err, "a grant on the directory that contains the file")
	})
}

func TestGrantedURL(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		require.Equal(t, u.URL("out/a"), u.OpenAsTeam("out/a", "out/a/1", true).GrantedURL())
		require.Empty(t, u.MustOpen("out/a").GrantedURL(), "an operator may open any URL")

		require.NoError(t, u.Define("train", "data/train", false))
		byName, err := u.Open("data/train/cats", false, "train")
		require.NoError(t, err)
		require.Equal(t, u.URL("data/train"), byName.GrantedURL())
	})
}
