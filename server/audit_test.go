package server

import (
	"fmt"
	"log/slog"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/internal/access/audit"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestAuditLog(t *testing.T) {
	virtual(t, func(t *testing.T) {
		log := &lines{}
		w := startWritable(t, 3, 0, func(cfg *Config) {
			cfg.Logger = slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelError}))
		})
		require.NoError(t, w.runs.Close()) // it may write everywhere
		time.Sleep(time.Second)
		const url = "s3://writable/alice/"
		token, info, err := w.admin.CreateToken(w.ctx, admin.TokenSpec{
			Name: "alice", Grants: []admin.Grant{{Namespace: url, Read: true, Write: true}},
		})
		require.NoError(t, err)
		requireRecord := func(action, details string) {
			t.Helper()
			log.mu.Lock()
			defer log.mu.Unlock()
			const pattern = `msg=audit action=%s principal=alice token_id=%s from=\S+ result=%s\s`
			require.Regexp(t, fmt.Sprintf(pattern, action, info.ID, regexp.QuoteMeta(details)), log.buf.String())
		}
		must := func(_ any, err error) {
			t.Helper()
			require.NoError(t, err)
		}
		w.cfg.Token, w.cfg.TokenFile = token, ""
		w.cfg.Writable = true
		c := w.dial(url + "run/")
		requireRecord("OpenSession", "OK url="+url+"run/ namespace="+url+" writable=true")

		must(c.Put(w.ctx, []byte("small"), []byte("private")))
		must(c.Put(w.ctx, []byte("large"), make([]byte, 2<<20)))
		must(c.Append(w.ctx, []byte("log"), []byte("private")))
		for _, name := range []string{"small", "large", "log"} {
			requireRecord("Put", "OK url="+url+"run/"+name)
		}
		must(c.Copy(w.ctx, []byte("large"), []byte("copy")))
		requireRecord("Put", "OK url="+url+"run/copy source="+url+"run/large")

		cfg := w.cfg
		cfg.Namespace = "s3://writable/bob/"
		_, err = core.Dial(w.ctx, cfg)
		require.ErrorIs(t, err, kvd.ErrDenied)
		requireRecord("OpenSession", `PermissionDenied err="token alice`)
		runs := w.nodes[0].cluster.Namespaces.ByName("runs").GetId()
		put := &kvdv1.PutRequest{NamespaceId: runs, Key: layout.WriteBackKey(runs, []byte("bob/x")), Value: []byte("private")}
		for range 300 {
			_, err := w.kv(0).Put(as(w.ctx, token), put)
			requireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
		}
		requireRecord("Put", "PermissionDenied url=s3://writable/bob/x")
		require.Less(t, log.count("bob/x"), 150)
		require.Zero(t, log.count("private"))

		// A token that has used up its budget waits, and its delete is still recorded.
		for _, n := range w.nodes {
			caller := audit.CallerOf(w.ctx, auth.Principal{Token: n.cluster.Tokens.Find(info.ID)})
			for size := 1 << 30; size > 0; {
				if n.access.Audit.Admit(caller, audit.Changes, size) != nil {
					size /= 2
				}
			}
		}
		began := time.Now()
		must(c.Delete(w.ctx, []byte("small")))
		require.Greater(t, time.Since(began), 20*time.Millisecond)
		requireRecord("Delete", "OK url="+url+"run/small")
		require.Equal(t, 1, log.count("action=Delete "))
	})
}
