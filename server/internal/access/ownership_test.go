package access_test

import (
	"context"
	"net"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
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
		readers := []*core.Client{u.OpenAsTeam("out", "out", false), u.OpenAsTeam("", "out", false)}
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
			require.NoError(t, readers[1].Flush(u.Ctx, nil, nil), "the other team waits for the bucket")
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

func TestTeamWritesAroundItsJobs(t *testing.T) {
	for name, teamIsFirst := range map[string]bool{"team first": true, "job first": false} {
		t.Run(name, func(t *testing.T) {
			servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
				var team *core.Client
				if teamIsFirst {
					team = u.OpenAsTeam("out", "out", true)
					// The upload of a log waits until someone needs it.
					_, err := team.Put(u.Ctx, []byte("a/config"), []byte("rate"), core.AsLog(true))
					require.NoError(t, err)
				}
				job := u.OpenAsTeam("out/a", "out/a", true)
				writeKey(u, job, "model", "weights")
				if teamIsFirst {
					require.Equal(t, "rate", u.Read(job, "config"))
				} else {
					team = u.OpenAsTeam("out", "out", true)
				}
				root, err := u.Open("out", true)
				require.NoError(t, err)
				for _, c := range []*core.Client{team, root} {
					writeKey(u, c, "README", "text")
					writeKey(u, c, "b/README", "text")
					requireDenied(u, c, "a/model")
					requireDenied(u, c, "a/logs/0")
				}
				writeKey(u, job, "model", "newer")
				require.NoError(t, team.Flush(u.Ctx, nil, nil))
				require.Equal(t, "newer", u.Read(team, "a/model"))

				require.NoError(t, job.Close())
				writeKey(u, team, "a/report", "final")
				require.Equal(t, "final", u.Read(u.OpenAsTeam("out/a", "out/a", true), "report"))
			})
		})
	}
}

func TestWiderTokenJoinsAJob(t *testing.T) {
	for _, opened := range []string{"out/a", "out/a/rank-1"} {
		t.Run(opened, func(t *testing.T) {
			servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
				running := u.OpenAsTeam("out/a", opened, true)
				_, err := running.Put(u.Ctx, []byte("log"), []byte("step 1"), core.AsLog(true))
				require.NoError(t, err)
				restarted := u.OpenAsTeam("out", "out/a", true)
				require.Equal(t, running.Namespace(), restarted.Namespace())
				writeKey(u, restarted, "done", "")
				require.Equal(t, "step 1", u.Read(u.OpenAsTeam("out", opened, false), "log"))
				writeKey(u, running, "model", "weights")
			})
		})
	}
}

func TestNarrowerTokenWaitsForAWriterInsideItsGrant(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		wider := u.OpenAsTeam("out", "out/a/rank-1", true)
		_, err := u.OpenAs("out/a", true, u.ReadWrite("out/a"))
		require.ErrorIs(t, err, kvd.ErrDenied)
		require.NoError(t, wider.Close())
		writeKey(u, u.OpenAsTeam("out/a", "out/a", true), "rank-1/model", "weights")
	})
}

func TestMoreRightsNeverGiveLess(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		writeKey(u, u.OpenAsTeam("out", "out", true), "README", "text") // The wider namespace owns everything.
		writeAllReadSome := []admin.Grant{{Namespace: u.URL("out"), Write: true}, {Namespace: u.URL("out/a"), Read: true}}
		readAllWriteSome := []admin.Grant{{Namespace: u.URL("out"), Read: true}, {Namespace: u.URL("out/b"), Write: true}}
		for dir, grants := range map[string][]admin.Grant{"out/a": writeAllReadSome, "out/b": readAllWriteSome} {
			reader, err := u.OpenAs(dir, false, grants...)
			require.NoError(t, err)
			require.Equal(t, dir+"/0", u.Read(reader, "0"))
			writer, err := u.OpenAs(dir, true, grants...)
			require.NoError(t, err)
			_, err = writer.Put(u.Ctx, []byte("log"), []byte("step 1"), core.AsLog(true))
			require.NoError(t, err)
			require.Equal(t, "step 1", u.Read(reader, "log"))
		}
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

func TestFileLockHasOneHolderUnderNestedGrants(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		var link breakableLink
		dialer := u.ClientConfig.Dialer
		u.ClientConfig.Dialer = link.dial
		first := u.OpenAsTeam("out", "out", true)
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
			_, err = u.OpenAs(path, true, u.ReadWrite(path))
			require.ErrorIs(t, err, kvd.ErrDenied, path)
		}

		time.Sleep(u.Nodes[0].Config.LockTTL + 2*time.Second)
		second := u.OpenAsTeam("out/a", "out/a", true)
		require.NoError(t, second.SetLock(u.Ctx, []byte("lock"), core.Exclusive))
		require.NoError(t, second.Close())
		require.NoError(t, unlocked.SetLock(u.Ctx, []byte("lock"), core.Exclusive))

		link.setDown(false)
		_, err = first.Put(u.Ctx, []byte("a/0"), []byte("stale"))
		require.ErrorIs(t, err, kvd.ErrLockLost)
		require.ErrorIs(t, first.SetLock(u.Ctx, []byte("a/lock"), core.Unlocked), kvd.ErrLockLost)
		require.ErrorIs(t, first.SetLock(u.Ctx, []byte("c/lock"), core.Exclusive), kvd.ErrDenied)
		require.NoError(t, first.SetLock(u.Ctx, []byte("a/lock"), core.Exclusive))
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
