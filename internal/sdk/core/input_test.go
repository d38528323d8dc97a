package core

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestFromEnvReadsWhatPeopleType(t *testing.T) {
	t.Setenv("HOME", "/home/me")
	t.Setenv("KVD_ENDPOINTS", "a:1, b:2\nc:3\n")
	t.Setenv("KVD_TOKEN_FILE", "~/token")
	t.Setenv("KVD_TLS", "true")
	cfg, err := FromEnv(Config{})
	require.NoError(t, err)
	require.Equal(t, []string{"a:1", "b:2", "c:3"}, cfg.Endpoints)
	require.Equal(t, "/home/me/token", cfg.TokenFile)
	require.NotNil(t, cfg.TLS)

	t.Setenv("KVD_TLS", "required")
	_, err = FromEnv(Config{})
	require.ErrorIs(t, err, kvd.ErrInvalid)
	require.ErrorContains(t, err, "KVD_TLS")
}

func TestTokenFilesAsEditorsSaveThem(t *testing.T) {
	for content, want := range map[string]string{
		"\uFEFFtoken\r\n":           "",
		"\n  token \n\n":            "",
		"\xff\xfet\x00o\x00":        "save it as UTF-8",
		"token\nanother":            "one line",
		strings.Repeat("t", 1<<15):  "limit",
		strings.Repeat("\n", 5<<20): "limit",
	} {
		file := filepath.Join(t.TempDir(), "token")
		require.NoError(t, os.WriteFile(file, []byte(content), 0o600))
		pool, err := conn.NewPool(Config{Config: kvd.Config{TokenFile: file}}.WithDefaults().ConnConfig())
		if want == "" {
			require.NoError(t, err, "%q", content)
			pool.Close()
			continue
		}
		require.ErrorIs(t, err, kvd.ErrInvalid, want)
		require.ErrorContains(t, err, want)
		require.ErrorContains(t, err, file)
	}
}

// A node answers the first request for a URL only once the bucket has.
func TestDialNamesASlowBucket(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		wait := clienttest.Intercept(func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		})
		cluster := clienttest.NewCluster(t, clienttest.Options{Nodes: 1, Shards: 1, Server: wait})
		_, err := Dial(t.Context(), Config{Config: kvd.Config{
			Endpoints:   []string{LocalEndpoint},
			Namespace:   "s3://bucket/data",
			DialTimeout: time.Second,
			Dialer: func(ctx context.Context, _ string) (net.Conn, error) {
				return clienttest.Network.Dial(ctx, cluster.Nodes[0].Addr)
			},
		}})
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.ErrorContains(t, err, "local cache did not respond in time; it first checks the bucket")
		require.NotContains(t, err.Error(), LocalEndpoint)
	})
}

func TestHugeArgumentsAreRefusedAtOnce(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Nodes: 1, Shards: 1}, netOptions{}, nil)
		ctx := t.Context()
		huge := strings.Repeat("x", 1<<20)
		errorOf := func(_ any, err error) error { return err }
		dial := func(cfg kvd.Config) error {
			cfg.Endpoints = []string{f.Nodes[0].Addr}
			cfg.Dialer = clienttest.Network.Dial
			return errorOf(Dial(ctx, Config{Config: cfg}))
		}
		began := time.Now()
		var listErr error
		for _, err := range f.c.List(ctx, []byte(huge)) {
			listErr = err
		}
		for name, err := range map[string]error{
			"namespace":   dial(kvd.Config{Namespace: huge}),
			"URL":         dial(kvd.Config{Namespace: "s3://" + huge}),
			"server name": errorOf(LoadTLS(kvd.TLSFiles{ServerName: huge})),
			"cluster ID":  dial(kvd.Config{ClusterID: huge}),
			"list":        listErr,
			"delete":      errorOf(f.c.DeletePrefix(ctx, []byte(huge))),
			"flush":       f.c.Flush(ctx, []byte(huge), nil),
			"listing":     errorOf(f.c.Listing(ctx, []byte(huge))),
			"multiparts":  errorOf(f.c.ListMultiparts(ctx, []byte(huge))),
			"tag":         errorOf(f.c.Tag(ctx, huge, "")),
			"delete tag":  f.c.DeleteTag(ctx, huge),
			"wait":        errorOf(f.c.Wait(ctx, []byte(huge), 0)),
			"file":        errorOf(f.c.Create(ctx, []byte("k"), ExpectedSize(layout.MaxWriteBackSize+1))),
		} {
			require.ErrorIs(t, err, kvd.ErrInvalid, name)
			require.Less(t, len(err.Error()), 400, name)
			require.ErrorContains(t, err, "the limit of", name)
		}
		require.Zero(t, time.Since(began))
	})
}
