package access_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

func writeKey(u servertest.URLFixture, c *core.Client, key, value string) {
	u.T.Helper()
	_, err := c.Put(u.Ctx, []byte(key), []byte(value))
	require.NoError(u.T, err)
}

func TestReadersSeeWritesInsideTheirURL(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		readers := []*core.Client{u.OpenAsTeam("out", "out", false), u.MustOpen("out")}
		for _, c := range readers {
			require.Equal(t, []string{"a/0", "b/0"}, u.Names(c))
		}
		require.NoError(t, os.WriteFile(u.Root+"/out/b/outside", nil, 0o600))
		for _, path := range []string{"out/a", "out/aa/new", "out/z"} {
			writeKey(u, u.OpenAsTeam("out", path, true), "0", "new")
		}
		for _, c := range readers {
			require.Equal(t, "new", u.Read(c, "a/0"))
			require.Equal(t, []string{"a/0", "aa/new/0", "b/0", "b/outside", "z/0"}, u.Names(c))
			dirs := core.Delimiter([]byte("/"))
			want := []string{"a/", "aa/", "b/", "z/"}
			for n := 1; n <= len(want); n++ {
				require.Equal(t, want[:n], u.Names(c, dirs, core.Limit(n)))
				require.ElementsMatch(t, want[n:], u.Names(c, dirs, core.StartAfter([]byte(want[n-1]))))
			}
		}
	})
}

func recordReads(c *core.Client) (total uint64) {
	for _, gets := range c.Stats().Gets {
		total += gets.Count
	}
	return total
}

func TestWriterLeavesOtherDirectoriesAlone(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		reader := u.OpenAsTeam("out", "out/b", false)
		require.Equal(t, []string{"0"}, u.Names(reader))
		u.Read(reader, "0")
		lookups := func() uint64 {
			before := recordReads(reader)
			u.Read(reader, "0")
			return recordReads(reader) - before
		}
		alone := lookups()
		require.NotZero(t, alone)
		writer := u.OpenAsTeam("out", "out", true)
		writeKey(u, writer, "notes", "")
		writeKey(u, writer, "a/model", "weights")
		require.Equal(t, alone, lookups())

		require.NoError(t, writer.Flush(u.Ctx, nil, nil))
		require.NoError(t, u.Nodes[1].Stop(u.Ctx))
		require.NoError(t, u.Nodes[2].Stop(u.Ctx))
		require.Equal(t, []string{"0"}, u.Names(reader))
		require.Equal(t, "out/b/0", u.Read(reader, "0"))
		require.Equal(t, "out/b/0", u.Read(writer, "b/0"))
		_, err := writer.Get(u.Ctx, []byte("a/model"))
		require.ErrorIs(t, err, kvd.ErrUnavailable)
	})
}

func requireDenied(u servertest.URLFixture, c *core.Client, key string) {
	u.T.Helper()
	_, err := c.Put(u.Ctx, []byte(key), nil)
	require.ErrorIs(u.T, err, kvd.ErrDenied, key)
}

// writeLog writes a value whose upload waits until someone needs it.
func writeLog(u servertest.URLFixture, c *core.Client, key, value string) {
	u.T.Helper()
	for _, data := range []string{"", value} {
		_, err := c.Put(u.Ctx, []byte(key), []byte(data), core.AsLog(true))
		require.NoError(u.T, err)
	}
}

func openWriter(u servertest.URLFixture, path string) *core.Client {
	u.T.Helper()
	c, err := u.Open(path, true)
	require.NoError(u.T, err)
	return c
}

// addGrant creates a token that may read and write a path.
func addGrant(u servertest.URLFixture, path string) error {
	_, _, err := u.Admin.CreateToken(u.Ctx, admin.TokenSpec{Name: rand.Text(), Grants: []admin.Grant{u.ReadWrite(path)}})
	return err
}

func TestClientAboveABoundary(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		job := u.OpenAsTeam("out/a", "out/a", true)
		writeLog(u, job, "early", "before the default namespace exists")
		reader := u.MustOpen("out")
		require.Equal(t, []string{"a/0", "a/early", "b/0"}, u.Names(reader))

		writer := openWriter(u, "out")
		writeKey(u, writer, "README", "text")
		requireDenied(u, writer, "a/model")
		requireDenied(u, writer, "a/logs/0")
		require.ErrorIs(t, writer.SetLock(u.Ctx, []byte("a/lock"), core.Exclusive), kvd.ErrDenied)

		for i, c := range []*core.Client{reader, writer, reader} {
			step := fmt.Sprint("step-", i)
			writeLog(u, job, "log", step)
			require.Equal(t, step, u.Read(c, "a/log"))
			writeLog(u, job, step+"/log", "")
			require.Contains(t, u.Names(c), "a/"+step+"/log")
		}
	})
}

func TestNewBoundary(t *testing.T) {
	for name, add := range map[string]func(servertest.URLFixture) error{
		"token":     func(u servertest.URLFixture) error { return addGrant(u, "out/a") },
		"namespace": func(u servertest.URLFixture) error { return u.Define("a", "out/a", false) },
		"service account": func(u servertest.URLFixture) error {
			_, err := u.Admin.GrantAccount(u.Ctx, "team/job", u.ReadWrite("out/a"))
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
				reader := u.MustOpen("out/a")
				tagged, err := reader.Tag(u.Ctx, "v1", "")
				require.NoError(t, err)
				beside := openWriter(u, "out/b")
				for _, path := range []string{"out", "out/a/rank-1", "out/a"} {
					writer := openWriter(u, path)
					err := add(u)
					require.ErrorIs(t, err, kvd.ErrConflict)
					require.ErrorContains(t, err, u.URL(path)+" open for writing")
					writeLog(u, writer, "log", "step 1")
					require.NoError(t, writer.Close())
				}

				require.NoError(t, add(u))
				writeKey(u, beside, "model", "weights")
				writer := openWriter(u, "out/a")
				require.Equal(t, u.URL("out/a"), writer.Origin())
				require.Equal(t, "step 1", u.Read(writer, "log"))
				writeLog(u, writer, "log", "step 2")
				require.Equal(t, "step 2", u.Read(reader, "log"))
				time.Sleep(5 * time.Second)
				require.Equal(t, "step 2", u.Read(reader, "log"))
				require.Equal(t, writer.Namespace(), reader.Namespace(), "the reader has moved")
				view, err := reader.At(u.Ctx, "v1")
				require.NoError(t, err)
				require.Equal(t, tagged, view.Revision())
				require.NoError(t, addGrant(u, "out/a"), "the boundary is no longer new")
			})
		})
	}
}

func TestBoundaryLastsUntilItsNamespaceIsDropped(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		writeLog(u, u.OpenAsTeam("out/a", "out/a", true), "log", "step 1")
		tokens, err := u.Admin.Tokens(u.Ctx)
		require.NoError(t, err)
		for _, token := range tokens {
			require.NoError(t, u.Admin.RevokeToken(u.Ctx, token.ID))
		}
		inside := u.MustOpen("out/a")
		require.Equal(t, "step 1", u.Read(inside, "log"))
		for _, path := range []string{"out", "out/a/rank-1"} {
			require.ErrorContains(t, addGrant(u, path), "kvctl namespace drop")
		}

		require.NoError(t, inside.Flush(u.Ctx, nil, nil))
		require.NoError(t, u.Admin.DropNamespace(u.Ctx, u.URL("out/a")))
		writeKey(u, u.OpenAsTeam("out", "out", true), "a/log", "step 2")
		time.Sleep(5 * time.Second)
		require.Equal(t, "step 2", u.Read(inside, "log"))
	})
}

// A breakableLink dials connections that close when it goes down, so that nodes end their sessions at once.
type breakableLink struct {
	mu    sync.Mutex
	down  bool
	conns []net.Conn
}

func (l *breakableLink) dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := servertest.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.down {
		_ = conn.Close()
		return nil, net.ErrClosed
	}
	l.conns = append(l.conns, conn)
	return conn, nil
}

func (l *breakableLink) setDown(down bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.down = down
	for _, conn := range l.conns {
		_ = conn.Close()
	}
	l.conns = nil
}

func TestFileLockHasOneHolderAcrossANewBoundary(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		var link breakableLink
		dialer := u.ClientConfig.Dialer
		u.ClientConfig.Dialer = link.dial
		first := openWriter(u, "out")
		u.ClientConfig.Dialer = dialer
		_, err := first.Lock(u.Ctx, []byte("a/lock"))
		require.ErrorIs(t, err, kvd.ErrInvalid, "the fencing tokens of two namespaces have no order")
		require.NoError(t, first.SetLock(u.Ctx, []byte("a/lock"), core.Exclusive))
		_, err = first.Reserve(u.Ctx, []byte("b/new"))
		require.NoError(t, err)

		link.setDown(true)
		time.Sleep(2 * time.Second)
		unlocked := u.OpenAsTeam("out/c", "out/c", true)
		for _, path := range []string{"out/a", "out/b"} {
			require.ErrorIs(t, addGrant(u, path), kvd.ErrConflict, path)
		}

		time.Sleep(u.Nodes[0].Config.LockTTL + 2*time.Second)
		second := u.OpenAsTeam("out/a", "out/a", true)
		require.NoError(t, second.SetLock(u.Ctx, []byte("lock"), core.Exclusive))
		require.NoError(t, second.Close())
		require.NoError(t, unlocked.SetLock(u.Ctx, []byte("lock"), core.Exclusive))

		link.setDown(false)
		requireDenied(u, first, "a/0")
		require.ErrorIs(t, first.SetLock(u.Ctx, []byte("a/lock"), core.Unlocked), kvd.ErrLockLost)
		require.ErrorIs(t, first.SetLock(u.Ctx, []byte("c/lock"), core.Exclusive), kvd.ErrDenied)
	})
}

func TestGrantOnANameDoesNotWriteToTheBucket(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		require.NoError(t, u.Define("out", "out", false))
		writeKey(u, u.OpenAsTeam("out", "out", true), "model", "weights")
		ns := u.Nodes[0].Cluster.Namespaces.ByName("out")
		for _, grant := range []*kvdv1.Grant{{Namespace: "out", Admin: true}, {Namespace: "*", Write: true}} {
			_, err := u.OpenAs("out", true, admin.Grant{Namespace: grant.Namespace, Write: grant.Write, Admin: grant.Admin})
			require.ErrorIs(t, err, kvd.ErrDenied)

			record := &kvdv1.TokenRecord{Info: &kvdv1.TokenInfo{Grants: []*kvdv1.Grant{grant}}}
			req := &kvdv1.DeleteRequest{NamespaceId: ns.GetId(), Key: layout.WriteBackKey(ns.GetId(), []byte("model"))}
			_, err = u.Nodes[0].Store.KV.Delete(u.Ctx, auth.Principal{Token: &meta.Token{Record: record}}, req)
			require.Equal(t, kvdv1.ErrorDetail_REASON_DENIED, rpcerr.ReasonOf(err))
		}
	})
}

func TestOpeningURLsCreatesOneNamespaceAndWritesNothingAboveThem(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		for _, path := range []string{"data/train", "data2", "new/1"} {
			c, err := u.Open(path, true)
			require.NoError(t, err)
			require.Equal(t, u.URL(""), c.Origin())
			writeKey(u, c, "model", "weights")
			require.NoError(t, c.Flush(u.Ctx, nil, nil))
		}
		require.NoDirExists(t, u.Root+"/"+origin.MarkDir)
		require.NoDirExists(t, u.Root+"/"+origin.UploadDir)
	})
}

func TestOpeningAURLGrantsNothingToOthers(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		wildcard := admin.Grant{Namespace: "*", Read: true}
		_, err := u.Open("data/train", false)
		require.NoError(t, err)
		_, err = u.OpenAs("data2", false, wildcard)
		require.ErrorIs(t, err, kvd.ErrDenied)

		require.NoError(t, u.Define("data2", "data2", false))
		c, err := u.OpenAs("data2", false, wildcard)
		require.NoError(t, err)
		require.Equal(t, "data2/0", u.Read(c, "0"))
	})
}
