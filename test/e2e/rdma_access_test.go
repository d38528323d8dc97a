//go:build rdmaguest

package e2e

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestRDMAAccess checks access control over verbs. Namespaces that require TLS are not exposed by
// default, remote key rotation and token revocation destroy queue pairs, and clients beyond the
// queue pair limit fall back to TCP.
func TestRDMAAccess(t *testing.T) {
	testutil.Slow(t)
	const budget = 4
	cfg := rdmaConfig(t)
	cfg.Args = append(cfg.Args, "--rdma-max-queue-pairs", strconv.Itoa(budget))
	s := newCluster(t, cfg)
	must := func(t *testing.T, args ...string) result {
		t.Helper()
		r := s.kvctl(t, args...)
		require.Zero(t, r.code, r.text())
		return r
	}
	must(t, "namespace", "create", "secrets", "--require-tls")
	must(t, "namespace", "create", "trusted", "--require-tls", "--plaintext-reads")
	readsFile, id := s.token(t, "reads", "secrets:read", "trusted:read")
	reads := readFile(t, readsFile)
	in := func(namespace, token string) func(*core.Config) {
		return func(cfg *core.Config) {
			overAuto(cfg)
			cfg.Token = token
			cfg.Namespace = namespace
		}
	}
	values := map[string]map[string]string{}
	for _, ns := range []string{"secrets", "trusted"} {
		writer := s.dial(t, func(cfg *core.Config) { in(ns, s.jobToken)(cfg); cfg.Transport = "tcp" })
		values[ns] = fill(t, writer, ns, 6, 700)
		require.NoError(t, writer.Close())
	}
	awaitQueuePairs(t, s, 0)

	t.Run("namespace requires TLS", func(t *testing.T) {
		for _, transport := range []string{kvd.TransportAuto, "verbs"} {
			c := s.dial(t, func(cfg *core.Config) { in("secrets", reads)(cfg); cfg.Transport = transport })
			checkValues(t, c, values["secrets"])
			require.Zero(t, getsVia(c.Stats(), "verbs"))
			if transport == kvd.TransportAuto {
				warmUp(t, c, values["secrets"])
				require.NotZero(t, getsVia(c.Stats(), "tcp"), "the client must fall back to TCP with TLS")
			}
			require.NoError(t, c.Close())
		}
		cfg := s.config(reads)
		cfg.DialTimeout = waitTimeout
		cfg.RequireRDMA = true
		in("secrets", reads)(&cfg)
		_, err := core.Dial(context.Background(), cfg)
		require.ErrorIs(t, err, kvd.ErrNoRDMA)
		t.Log(err)
		raw := rawSession{namespace: "secrets", token: reads}.mustOpen(t, s.Node(1).Address)
		require.NotContains(t, fmt.Sprint(raw.opened.GetTransports()), "verbs")
		_, err = raw.connect()
		require.Equal(t, codes.PermissionDenied, status.Code(err), "%v", err)
		require.ErrorContains(t, err, "requires TLS")
		awaitQueuePairs(t, s, 0)
	})

	trusted := s.dial(t, in("trusted", reads))
	warmUp(t, trusted, values["trusted"])
	awaitVerbs := func(t *testing.T) {
		t.Helper()
		await(t, "every get uses verbs", func() error {
			d := statsDuring(trusted, func() { checkValues(t, trusted, values["trusted"]) })
			if n := getsVia(d, "verbs"); n != uint64(len(values["trusted"])) {
				return fmt.Errorf("%d of %d: retries %v, fallbacks %v", n, len(values["trusted"]), d.Retries, d.Fallbacks)
			}
			return nil
		})
	}
	awaitVerbs(t)
	session := rawSession{namespace: "trusted", token: reads}
	var conns []rdma.Conn // one connection per node
	var keys []byte       // remote keys of node 1's control region
	connect := func(t *testing.T) {
		t.Helper()
		conns = nil
		for _, n := range s.Nodes() {
			c := session.mustOpen(t, n.Address)
			conns = append(conns, c.verifiedConn())
			if n.ID == 1 {
				keys = c.control().GetAttr()
			}
		}
		awaitQueuePairs(t, s, 2) // One belongs to the SDK client, one to the raw client.
	}
	ended := func(t *testing.T) {
		t.Helper()
		for i, conn := range conns {
			await(t, fmt.Sprintf("node %d has closed the connection", i+1), func() error {
				if readRecord(conn) == nil {
					return errors.New("a READ succeeded")
				}
				return nil
			})
		}
	}

	t.Run("rotated keys", func(t *testing.T) {
		connect(t)
		rotated := must(t, "namespace", "rotate-keys", "trusted", "-o", "json")
		require.Equal(t, 3, strings.Count(rotated.stdout, `"rotated": true`), rotated.stdout)
		for i, conn := range conns {
			require.Error(t, readRecord(conn), "node %d is still readable after key rotation", i+1)
		}
		awaitVerbs(t)
		awaitQueuePairs(t, s, 1)
		// RDMA remote keys from before the rotation must not work on a new queue pair.
		c := session.mustOpen(t, s.Node(1).Address)
		fresh := c.control()
		require.NotEqual(t, keys, fresh.GetAttr())
		conn, err := c.connect()
		require.NoError(t, err)
		require.NoError(t, conn.AddRegion(rdma.ControlRegion, fresh.GetLength(), keys))
		require.ErrorIs(t, readRecord(conn), rdma.ErrAccess)
		require.NoError(t, readRecord(c.verifiedConn()))
		require.NoError(t, c.in.Close())
		awaitQueuePairs(t, s, 1)
	})

	t.Run("revoked token", func(t *testing.T) {
		connect(t)
		must(t, "token", "revoke", id)
		ended(t)
		awaitQueuePairs(t, s, 0)
		await(t, "the client is denied", func() error {
			ctx, cancel := withTimeout(waitTimeout)
			defer cancel()
			if _, err := trusted.Get(ctx, []byte("trusted/000001")); !errors.Is(err, kvd.ErrDenied) {
				return fmt.Errorf("got %v", err)
			}
			return nil
		})
		s.awaitConverged(t) // A lagging node would ask the client to retry.
		_, err := session.open(t, s.Node(1).Address)
		require.Equal(t, codes.Unauthenticated, status.Code(err), "%v", err)
	})

	t.Run("more clients than queue pairs", func(t *testing.T) {
		clients := make([]*core.Client, budget+1)
		for i := range clients {
			clients[i] = s.dial(t, in("trusted", s.jobToken))
			checkValues(t, clients[i], values["trusted"])
		}
		await(t, "some clients use verbs and others tcp", func() error {
			transports := map[string]int{}
			for _, c := range clients {
				checkValues(t, c, values["trusted"])
				for _, p := range c.Stats().Peers {
					transports[p.Transport]++
				}
			}
			if transports["verbs"] == 0 || transports["tcp"] == 0 {
				return fmt.Errorf("%v", transports)
			}
			return nil
		})
		awaitQueuePairs(t, s, budget)
		for _, n := range s.Nodes() {
			require.Contains(t, s.logOf(t, n.ID), "limit of queue pairs reached")
		}
	})
}
