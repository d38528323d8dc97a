package server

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
	"github.com/kvd-io/kvd/storage/layout"
)

func (u urlFixture) grant(path string) admin.Grant {
	return admin.Grant{Namespace: u.url(path), Read: true, Write: true}
}

// team opens a path with a new token that may read and write the granted one.
func (u urlFixture) team(granted, path string, writable bool) *core.Client {
	u.t.Helper()
	c, err := u.job(path, writable, u.grant(granted))
	require.NoError(u.t, err)
	return c
}

func (u urlFixture) write(c *core.Client, key, value string) {
	u.t.Helper()
	_, err := c.Put(u.ctx, []byte(key), []byte(value))
	require.NoError(u.t, err)
}

func (u urlFixture) read(c *core.Client, key string) string {
	u.t.Helper()
	v, err := c.Get(u.ctx, []byte(key))
	require.NoError(u.t, err)
	return string(v.Data)
}

func (u urlFixture) names(c *core.Client, opts ...core.ListOption) (keys []string) {
	u.t.Helper()
	for item, err := range c.List(u.ctx, nil, append(opts, core.KeysOnly())...) {
		require.NoError(u.t, err)
		keys = append(keys, string(item.Key))
	}
	return keys
}

func TestReadersSeeWritesInsideTheirURL(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		readers := []*core.Client{u.team("out", "out", false), u.team("", "out", false)}
		for _, c := range readers {
			require.Equal(t, []string{"a/0", "b/0"}, u.names(c))
		}
		require.NoError(t, os.WriteFile(u.root+"/out/b/outside", nil, 0o600))
		for _, path := range []string{"out/a", "out/aa/new", "out/z"} {
			u.write(u.team("out", path, true), "0", "new")
		}
		for _, c := range readers {
			require.Equal(t, "new", u.read(c, "a/0"))
			require.Equal(t, []string{"a/0", "aa/new/0", "b/0", "b/outside", "z/0"}, u.names(c))
			dirs := core.Delimiter([]byte("/"))
			want := []string{"a/", "aa/", "b/", "z/"}
			for n := 1; n <= len(want); n++ {
				require.Equal(t, want[:n], u.names(c, dirs, core.Limit(n)))
				require.ElementsMatch(t, want[n:], u.names(c, dirs, core.StartAfter([]byte(want[n-1]))))
			}
			require.NoError(t, readers[1].Flush(u.ctx, nil, nil), "the other team waits for the bucket")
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
	withURLs(t, func(t *testing.T, u urlFixture) {
		reader := u.team("out", "out/b", false)
		require.Equal(t, []string{"0"}, u.names(reader))
		u.read(reader, "0")
		lookups := func() uint64 {
			before := recordReads(reader)
			u.read(reader, "0")
			return recordReads(reader) - before
		}
		alone := lookups()
		require.NotZero(t, alone)
		writer := u.team("out", "out", true)
		u.write(writer, "notes", "")
		u.write(writer, "a/model", "weights")
		require.Equal(t, alone, lookups())

		require.NoError(t, writer.Flush(u.ctx, nil, nil))
		require.NoError(t, u.nodes[1].Stop(u.ctx))
		require.NoError(t, u.nodes[2].Stop(u.ctx))
		require.Equal(t, []string{"0"}, u.names(reader))
		require.Equal(t, "out/b/0", u.read(reader, "0"))
		require.Equal(t, "out/b/0", u.read(writer, "b/0"))
		_, err := writer.Get(u.ctx, []byte("a/model"))
		require.ErrorIs(t, err, kvd.ErrUnavailable)
	})
}

func (u urlFixture) requireDenied(c *core.Client, key string) {
	u.t.Helper()
	_, err := c.Put(u.ctx, []byte(key), nil)
	require.ErrorIs(u.t, err, kvd.ErrDenied, key)
}

func TestTeamWritesAroundItsJobs(t *testing.T) {
	for name, teamIsFirst := range map[string]bool{"team first": true, "job first": false} {
		t.Run(name, func(t *testing.T) {
			withURLs(t, func(t *testing.T, u urlFixture) {
				var team *core.Client
				if teamIsFirst {
					team = u.team("out", "out", true)
					// The upload of a log waits until someone needs it.
					_, err := team.Put(u.ctx, []byte("a/config"), []byte("rate"), core.AsLog(true))
					require.NoError(t, err)
				}
				job := u.team("out/a", "out/a", true)
				u.write(job, "model", "weights")
				if teamIsFirst {
					require.Equal(t, "rate", u.read(job, "config"))
				} else {
					team = u.team("out", "out", true)
				}
				root, err := u.open("out", true)
				require.NoError(t, err)
				for _, c := range []*core.Client{team, root} {
					u.write(c, "README", "text")
					u.write(c, "b/README", "text")
					u.requireDenied(c, "a/model")
					u.requireDenied(c, "a/logs/0")
				}
				u.write(job, "model", "newer")
				require.NoError(t, team.Flush(u.ctx, nil, nil))
				require.Equal(t, "newer", u.read(team, "a/model"))

				require.NoError(t, job.Close())
				u.write(team, "a/report", "final")
				require.Equal(t, "final", u.read(u.team("out/a", "out/a", true), "report"))
			})
		})
	}
}

func TestWiderTokenJoinsAJob(t *testing.T) {
	for _, opened := range []string{"out/a", "out/a/rank-1"} {
		t.Run(opened, func(t *testing.T) {
			withURLs(t, func(t *testing.T, u urlFixture) {
				running := u.team("out/a", opened, true)
				_, err := running.Put(u.ctx, []byte("log"), []byte("step 1"), core.AsLog(true))
				require.NoError(t, err)
				restarted := u.team("out", "out/a", true)
				require.Equal(t, running.Namespace(), restarted.Namespace())
				u.write(restarted, "done", "")
				require.Equal(t, "step 1", u.read(u.team("out", opened, false), "log"))
				u.write(running, "model", "weights")
			})
		})
	}
}

func TestNarrowerTokenWaitsForAWriterInsideItsGrant(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		wider := u.team("out", "out/a/rank-1", true)
		_, err := u.job("out/a", true, u.grant("out/a"))
		require.ErrorIs(t, err, kvd.ErrDenied)
		require.NoError(t, wider.Close())
		u.write(u.team("out/a", "out/a", true), "rank-1/model", "weights")
	})
}

func TestMoreRightsNeverGiveLess(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		u.write(u.team("out", "out", true), "README", "text") // The wider namespace owns everything.
		writeAllReadSome := []admin.Grant{{Namespace: u.url("out"), Write: true}, {Namespace: u.url("out/a"), Read: true}}
		readAllWriteSome := []admin.Grant{{Namespace: u.url("out"), Read: true}, {Namespace: u.url("out/b"), Write: true}}
		for dir, grants := range map[string][]admin.Grant{"out/a": writeAllReadSome, "out/b": readAllWriteSome} {
			reader, err := u.job(dir, false, grants...)
			require.NoError(t, err)
			require.Equal(t, dir+"/0", u.read(reader, "0"))
			writer, err := u.job(dir, true, grants...)
			require.NoError(t, err)
			_, err = writer.Put(u.ctx, []byte("log"), []byte("step 1"), core.AsLog(true))
			require.NoError(t, err)
			require.Equal(t, "step 1", u.read(reader, "log"))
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
	conn, err := testDial(ctx, addr)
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
	withURLs(t, func(t *testing.T, u urlFixture) {
		var link breakableLink
		dialer := u.cfg.Dialer
		u.cfg.Dialer = link.dial
		first := u.team("out", "out", true)
		u.cfg.Dialer = dialer
		_, err := first.Lock(u.ctx, []byte("a/lock"))
		require.ErrorIs(t, err, kvd.ErrInvalid, "the fencing tokens of two namespaces have no order")
		require.NoError(t, first.SetLock(u.ctx, []byte("a/lock"), core.Exclusive))
		_, err = first.Reserve(u.ctx, []byte("b/new"))
		require.NoError(t, err)

		link.setDown(true)
		time.Sleep(2 * time.Second)
		unlocked := u.team("out/c", "out/c", true)
		for _, path := range []string{"out/a", "out/b"} {
			_, err = u.job(path, true, u.grant(path))
			require.ErrorIs(t, err, kvd.ErrDenied, path)
		}

		time.Sleep(u.nodes[0].cfg.LockTTL + 2*time.Second)
		second := u.team("out/a", "out/a", true)
		require.NoError(t, second.SetLock(u.ctx, []byte("lock"), core.Exclusive))
		require.NoError(t, second.Close())
		require.NoError(t, unlocked.SetLock(u.ctx, []byte("lock"), core.Exclusive))

		link.setDown(false)
		_, err = first.Put(u.ctx, []byte("a/0"), []byte("stale"))
		require.ErrorIs(t, err, kvd.ErrLockLost)
		require.ErrorIs(t, first.SetLock(u.ctx, []byte("a/lock"), core.Unlocked), kvd.ErrLockLost)
		require.ErrorIs(t, first.SetLock(u.ctx, []byte("c/lock"), core.Exclusive), kvd.ErrDenied)
		require.NoError(t, first.SetLock(u.ctx, []byte("a/lock"), core.Exclusive))
	})
}

func TestGrantOnANameDoesNotWriteToTheBucket(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		require.NoError(t, u.define("out", "out", false))
		u.write(u.team("out", "out", true), "model", "weights")
		ns := u.nodes[0].cluster.Namespaces.ByName("out")
		for _, grant := range []*kvdv1.Grant{{Namespace: "out", Admin: true}, {Namespace: "*", Write: true}} {
			_, err := u.job("out", true, admin.Grant{Namespace: grant.Namespace, Write: grant.Write, Admin: grant.Admin})
			require.ErrorIs(t, err, kvd.ErrDenied)

			record := &kvdv1.TokenRecord{Info: &kvdv1.TokenInfo{Grants: []*kvdv1.Grant{grant}}}
			req := &kvdv1.DeleteRequest{NamespaceId: ns.GetId(), Key: layout.WriteBackKey(ns.GetId(), []byte("model"))}
			_, err = u.nodes[0].store.KV.Delete(u.ctx, auth.Principal{Token: &meta.Token{Record: record}}, req)
			require.Equal(t, kvdv1.ErrorDetail_REASON_DENIED, rpcerr.ReasonOf(err))
		}
	})
}

func TestOpeningURLsCreatesOneNamespaceAndWritesNothingAboveThem(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		for _, path := range []string{"data/train", "data2", "new/1"} {
			c, err := u.open(path, true)
			require.NoError(t, err)
			require.Equal(t, u.url(""), c.Origin())
			u.write(c, "model", "weights")
			require.NoError(t, c.Flush(u.ctx, nil, nil))
		}
		require.NoDirExists(t, u.root+"/"+origin.MarkDir)
		require.NoDirExists(t, u.root+"/"+origin.UploadDir)
	})
}

func TestOpeningAURLGrantsNothingToOthers(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		wildcard := admin.Grant{Namespace: "*", Read: true}
		_, err := u.open("data/train", false)
		require.NoError(t, err)
		_, err = u.job("data2", false, wildcard)
		require.ErrorIs(t, err, kvd.ErrDenied)

		require.NoError(t, u.define("data2", "data2", false))
		c, err := u.job("data2", false, wildcard)
		require.NoError(t, err)
		require.Equal(t, "data2/0", u.read(c, "0"))
	})
}
