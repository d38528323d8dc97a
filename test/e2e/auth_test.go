//go:build e2e

package e2e

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestTokensAndTLS covers access denial, key rotation, token revocation and certificate renewal in
// a cluster that uses both TLS and tokens.
func TestTokensAndTLS(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	dir := tempDir(t)
	s := newClusterWith(t, dir, newCredentials(t), devcluster.Config{})

	s.anonymous(t, "--ca", s.creds.CAFile(), "get", "k").failed(t, 6, "token")
	s.anonymous(t, "get", "k").failed(t, 6, "requires TLS")
	s.kvctl(t, "--ca", newCredentials(t).CAFile(), "get", "k").failed(t, 5, "unknown authority")
	forged := filepath.Join(dir, "forged.token")
	require.Zero(t, kvctl(t, nil, "token", "generate", "--file", forged).code)
	s.as(t, forged, "get", "k").failed(t, 6, "invalid")

	require.Zero(t, s.kvctl(t, "namespace", "create", "secrets", "--require-tls").code)
	ls := s.kvctl(t, "namespace", "ls", "-o", "wide")
	require.Contains(t, ls.stdout, "required")
	reads, id := s.token(t, "reads", "secrets:read")
	writes, _ := s.token(t, "writes", "secrets:write", "default:read,write")
	require.Zero(t, s.as(t, writes, "-n", "secrets", "put", "k", "value").code)
	s.as(t, reads, "-n", "secrets", "put", "k", "other").failed(t, 6, "write permission")
	s.as(t, reads, "get", "k").failed(t, 6, "default")
	s.as(t, reads, "token", "ls").failed(t, 6, "all namespaces")
	got := s.as(t, reads, "-n", "secrets", "get", "k", "--transport", "tcp")
	require.Equal(t, "value", got.stdout, got.text())
	all := s.kvctl(t, "token", "ls")
	require.Contains(t, all.stdout, id)
	require.NotContains(t, all.stdout, readFile(t, reads))
	s.kvctl(t, "token", "revoke", "0123456789abcdef").failed(t, 3, "0123456789abcdef")
	s.kvctl(t, "token", "create", "reads", "--grant", "a:read").failed(t, 4, "already")
	s.kvctl(t, "token", "create", "x", "--grant", "a:eat").failed(t, 2, "eat")

	// Tokens survive a crash of all nodes.
	require.NoError(t, s.Kill())
	s.restartAll(t)
	await(t, "the token works after the restart", func() error {
		if r := s.as(t, reads, "-n", "secrets", "get", "k", "--transport", "tcp"); r.stdout != "value" {
			return errors.New(r.text())
		}
		return nil
	})

	// Rotate the remote keys that grant memory access, and revoke the token, while a client is
	// using one-sided reads.
	c := s.dial(t, func(cfg *core.Config) {
		cfg.Token = readFile(t, reads)
		cfg.Namespace = "secrets"
		cfg.Transport = "tcp"
	})
	get := func() error {
		ctx, cancel := withTimeout(5 * time.Second)
		defer cancel()
		_, err := c.Get(ctx, []byte("k"))
		return err
	}
	await(t, "READs over TCP", func() error {
		if err := get(); err != nil {
			return err
		}
		if c.Stats().TotalReads() == 0 {
			return errors.New("the client has not issued a READ yet")
		}
		return nil
	})
	rotated := s.kvctl(t, "namespace", "rotate-keys", "secrets", "-o", "json")
	require.Zero(t, rotated.code, rotated.text())
	require.Equal(t, 3, strings.Count(rotated.stdout, `"rotated": true`), rotated.stdout)
	await(t, "READs with the new keys", func() error {
		before := c.Stats().TotalReads()
		if err := get(); err != nil {
			return err
		}
		if c.Stats().TotalReads() == before {
			return errors.New("the get fell back to gRPC")
		}
		return nil
	})
	require.Zero(t, s.kvctl(t, "token", "revoke", id).code)
	await(t, "the revoked client is denied", func() error {
		if err := get(); !errors.Is(err, kvd.ErrDenied) {
			return fmt.Errorf("got %v", err)
		}
		return nil
	})
	s.awaitConverged(t) // A lagging node would still accept the token.
	s.as(t, reads, "-n", "secrets", "get", "k").failed(t, 6, "invalid")

	// Running nodes pick up a renewed certificate.
	renewed, err := s.creds.Renew()
	require.NoError(t, err)
	require.Equal(t, "value", s.kvctl(t, "-n", "secrets", "get", "k").stdout)
	for _, n := range s.Nodes() {
		await(t, "the certificate is reloaded", func() error {
			conn, err := (&tls.Dialer{
				Config: &tls.Config{RootCAs: s.creds.TLS().RootCAs, NextProtos: []string{"h2"}},
			}).DialContext(context.Background(), "tcp", n.Address)
			if err != nil {
				return err
			}
			defer func() { _ = conn.Close() }()
			if seen := conn.(*tls.Conn).ConnectionState().PeerCertificates[0]; !seen.Equal(renewed) {
				return errors.New("the node still presents the old certificate")
			}
			return nil
		})
	}
}

// TestTokensWithoutTLS checks that tokens work in plaintext on loopback and that a node with the
// wrong peer secret is excluded from the cluster.
func TestTokensWithoutTLS(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	dir := tempDir(t)
	root, secret, wrong := filepath.Join(dir, "root.token"), filepath.Join(dir, "peers"), filepath.Join(dir, "wrong")
	require.Zero(t, kvctl(t, nil, "token", "generate", "--file", root).code)
	require.NoError(t, os.WriteFile(secret, []byte(strings.Repeat("s", 40)), 0o600))
	require.NoError(t, os.WriteFile(wrong, []byte(strings.Repeat("w", 40)), 0o600))
	c := newOpenCluster(t, devcluster.Config{
		Args: []string{"--auth", "tokens", "--auth-root-token-file", root, "--auth-peer-secret-file", secret},
	})
	c.kvctl(t, "put", "k", "v").failed(t, 6, "token")
	put := func(value string) {
		await(t, "a put succeeds", func() error {
			if r := c.kvctl(t, "--token-file", root, "put", "k", value); r.code != 0 {
				return errors.New(r.text())
			}
			return nil
		})
	}
	put("one")
	require.NoError(t, c.Node(3).Kill())
	require.NoError(t, c.Node(3).Start("--auth-peer-secret-file", wrong))
	await(t, "both nodes log the secret mismatch", func() error {
		for _, id := range []uint64{1, 3} {
			if !strings.Contains(c.logOf(t, id), "auth-peer-secret-file") {
				return fmt.Errorf("node %d has not logged the mismatch", id)
			}
		}
		return nil
	})
	put("two")
	require.NoError(t, c.Node(3).Kill())
	c.restart(t, 3)
	require.NoError(t, c.Node(1).Kill())
	put("three")
	require.Equal(t, "three", c.kvctl(t, "--token-file", root, "get", "k").stdout)
}

func TestInvalidAuthFlags(t *testing.T) {
	testutil.Slow(t)
	dir := tempDir(t)
	open := filepath.Join(dir, "open.token")
	require.Zero(t, kvctl(t, nil, "token", "generate", "--file", open).code)
	require.NoError(t, os.Chmod(open, 0o644))
	kvctl(t, nil, "token", "generate", "--file", open).failed(t, 2, "already exists")
	start := func(args ...string) result {
		return command{
			bin:  kvdBin,
			args: append([]string{"start", "--data-dir", filepath.Join(dir, "data"), "--listen", "127.0.0.1:0"}, args...),
		}.run(t)
	}
	start("--auth", "tokens", "--auth-root-token-file", open).startFailed(t, 2, "0644", "chmod 600")
	start("--auth", "on").startFailed(t, 2, "off or tokens")
	start("--tls-cert", filepath.Join(dir, "none.pem"), "--tls-key", filepath.Join(dir, "none.pem")).startFailed(t,
		2, "no such file")
	start("--tls-key", open).startFailed(t, 2, "tls-cert")
	start("--auth-allow-plaintext").startFailed(t, 2, "--auth=tokens")
}
