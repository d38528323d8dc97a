package access_test

import (
	"fmt"
	"log/slog"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/access/audit"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestAuditLog(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		log := &servertest.LogBuffer{}
		w := servertest.StartWritableWithConfig(t, 3, 0, func(cfg *server.Config) {
			cfg.Logger = slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelError}))
		})
		w.DropRuns()
		bucket := w.Dial("s3://writable/").Namespace()
		const url = "s3://writable/alice/"
		token, info, err := w.Admin.CreateToken(w.Ctx, admin.TokenSpec{
			Name: "alice", Grants: []admin.Grant{{Namespace: url, Read: true, Write: true}},
		})
		require.NoError(t, err)
		requireRecord := func(action, details string) {
			t.Helper()
			const pattern = `msg=audit action=%s principal=alice token_id=%s from=\S+ result=%s\s`
			require.Regexp(t, fmt.Sprintf(pattern, action, info.ID, regexp.QuoteMeta(details)), log.String())
		}
		must := func(_ any, err error) {
			t.Helper()
			require.NoError(t, err)
		}
		w.ClientConfig.Token, w.ClientConfig.TokenFile = token, ""
		w.ClientConfig.Writable = true
		c := w.Dial(url + "run/")
		requireRecord("OpenSession", "OK url="+url+"run/ namespace="+url+" writable=true")

		must(c.Put(w.Ctx, []byte("small"), []byte("private")))
		must(c.Put(w.Ctx, []byte("large"), make([]byte, 2<<20)))
		must(c.Append(w.Ctx, []byte("log"), []byte("private")))
		for _, name := range []string{"small", "large", "log"} {
			requireRecord("Put", "OK url="+url+"run/"+name)
		}
		must(c.Copy(w.Ctx, []byte("large"), []byte("copy")))
		requireRecord("Put", "OK url="+url+"run/copy source="+url+"run/large")

		cfg := w.ClientConfig
		cfg.Namespace = "s3://writable/bob/"
		_, err = core.Dial(w.Ctx, cfg)
		require.ErrorIs(t, err, kvd.ErrDenied)
		requireRecord("OpenSession", `PermissionDenied err="token alice`)
		runs := w.Nodes[0].Cluster.Namespaces.ByName(bucket).GetId()
		put := &kvdv1.PutRequest{NamespaceId: runs, Key: layout.WriteBackKey(runs, []byte("bob/x")), Value: []byte("private")}
		for range 300 {
			_, err := w.KVClient(0).Put(servertest.WithToken(w.Ctx, token), put)
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
		}
		requireRecord("Put", "PermissionDenied url=s3://writable/bob/x")
		require.Less(t, log.Count("bob/x"), 150)
		require.Zero(t, log.Count("private"))

		// A token that has used up its budget waits, and its delete is still recorded.
		for _, n := range w.Nodes {
			caller := audit.CallerOf(w.Ctx, auth.Principal{Token: n.Cluster.Tokens.Find(info.ID)})
			for size := 1 << 30; size > 0; {
				if n.Access.Audit.Admit(caller, audit.Changes, size) != nil {
					size /= 2
				}
			}
		}
		began := time.Now()
		must(c.Delete(w.Ctx, []byte("small")))
		require.Greater(t, time.Since(began), 20*time.Millisecond)
		requireRecord("Delete", "OK url="+url+"run/small")
		require.Equal(t, 1, log.Count("action=Delete "))
	})
}
