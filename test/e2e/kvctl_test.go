//go:build e2e

package e2e

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestKvctlBinary checks that binary values round-trip through stdin, stdout and files.
func TestKvctlBinary(t *testing.T) {
	c := sharedNodes(t)
	seed := testutil.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	sizes := []int{0, 1, 4095, 64 << 10, 1 << 20, 1<<20 + 1}
	for range 5 {
		sizes = append(sizes, rng.IntN(1<<20))
	}
	file := filepath.Join(tempDir(t), "value")
	for i, size := range sizes {
		value := make([]byte, size)
		for j := range value {
			value[j] = byte(rng.Uint32())
		}
		key := fmt.Sprintf("binary/%d/ü \"x\"", i)
		require.Zero(t, c.kvctlIn(t, value, "put", key, "-").code)
		transport := []string{"auto", "shm", "tcp", "grpc"}[i%4]
		got := c.kvctl(t, "get", key, "--transport", transport)
		require.Zero(t, got.code, got.stderr)
		require.True(t, string(value) == got.stdout, "value mismatch: wrote %d bytes, read %d over %s",
			size, len(got.stdout), transport)
		require.Empty(t, got.stderr)

		require.NoError(t, os.WriteFile(file, value, 0o600))
		require.Zero(t, c.kvctl(t, "put", key+"f", "--file", file).code)
		require.Zero(t, c.kvctl(t, "get", key+"f", "--file", file+".out").code)
		back, err := os.ReadFile(file + ".out")
		require.NoError(t, err)
		require.True(t, bytes.Equal(value, back))
		require.True(t, string(value) == c.kvctl(t, "get", key+"f", "--file", "-").stdout)
	}
}

func TestKvctlJSON(t *testing.T) {
	c := sharedNodes(t)
	var put struct {
		Key     string
		Version uint64
	}
	decode(t, c.kvctl(t, "-o", "json", "put", "json/a", "value", "--ttl", "1h"), &put)
	require.Equal(t, "json/a", put.Key)
	require.Positive(t, put.Version)
	var got struct {
		Key     string
		Value   string `json:"value_base64"`
		Size    int
		Version uint64
		Expires time.Time
	}
	decode(t, c.kvctl(t, "-o", "json", "get", "json/a"), &got)
	value, err := base64.StdEncoding.DecodeString(got.Value)
	require.NoError(t, err)
	require.Equal(t, "value", string(value))
	require.Equal(t, put.Version, got.Version)
	require.WithinDuration(t, time.Now().Add(time.Hour), got.Expires, time.Minute)
	var status struct {
		Nodes []struct {
			NodeID uint64 `json:"node"`
			Status struct {
				ClusterID string `json:"cluster_id"`
				Shards    []any
			}
		}
	}
	decode(t, c.kvctl(t, "-o", "json", "status"), &status)
	require.Len(t, status.Nodes, 3)
	for i, n := range status.Nodes {
		require.Equal(t, uint64(i+1), n.NodeID)
		require.Len(t, n.Status.ClusterID, 32)
		require.Len(t, n.Status.Shards, 5)
	}
	var created, listed []struct {
		Name      string
		Immutable bool
	}
	decode(t, c.kvctl(t, "-o", "json", "namespace", "create", "json-made", "--immutable"), &created)
	require.True(t, created[0].Immutable)
	decode(t, c.kvctl(t, "-o", "json", "namespace", "ls"), &listed)
	require.Contains(t, listed, created[0])
	c.kvctl(t, "namespace", "create", "json-made").failed(t, 4, "already exists")
	c.kvctl(t, "namespace", "set", "json-made", "--storage-quota", "5").failed(t, 2, "quota")
	require.Contains(t, c.kvctl(t, "namespace", "set", "json-made", "--storage-quota", "5GiB").stdout, "5.0 GiB")
	c.kvctl(t, "namespace", "drop", "json-made").failed(t, 2, "--yes")
	require.Zero(t, c.kvctl(t, "namespace", "drop", "json-made", "--yes").code)
	c.kvctl(t, "namespace", "drop", "json-made", "--yes").failed(t, 3, "json-made")
}

func decode(t testing.TB, r result, v any) {
	t.Helper()
	require.Zero(t, r.code, r.stderr)
	require.Empty(t, r.stderr)
	require.NoError(t, json.Unmarshal([]byte(r.stdout), v), r.stdout)
}

// TestKvctlBadInput checks the exit code and error line for each kind of invalid input.
func TestKvctlBadInput(t *testing.T) {
	testutil.Slow(t)
	c := sharedNodes(t)
	long := strings.Repeat("k", 4097)
	for _, tc := range []struct {
		name  string
		stdin []byte
		args  []string
		code  int
		words string
	}{
		{name: "put empty key", args: []string{"put", "", "x"}, code: 2, words: "empty"},
		{name: "get empty key", args: []string{"get", ""}, code: 2, words: "empty"},
		{name: "del empty key", args: []string{"del", ""}, code: 2, words: "empty"},
		{name: "put long key", args: []string{"put", long, "x"}, code: 2, words: "4097"},
		{name: "get long key", args: []string{"get", long}, code: 2, words: "4097"},
		{name: "put directory", args: []string{"put", "x", "--file", "/tmp"}, code: 2, words: "kvctl load"},
		{name: "load missing source", args: []string{"load", "/nonexistent"}, code: 2, words: "no such file"},
		{name: "del empty prefix", args: []string{"del", "--prefix", ""}, code: 2, words: "--all"},
		{name: "del key and prefix", args: []string{"del", "x", "--prefix", "y"}, code: 2, words: "KEY"},
		{name: "stat absent key", args: []string{"stat", "absent"}, code: 3, words: "not found"},
		{name: "unknown namespace", args: []string{"-n", "nowhere", "get", "x"}, code: 3, words: "nowhere"},
		{name: "unknown namespace, put", args: []string{"-n", "nowhere", "put", "x", "y"}, code: 3, words: "nowhere"},
		{
			name:  "wrong cluster",
			args:  []string{"--cluster-id", strings.Repeat("0", 32), "get", "x"},
			code:  6,
			words: "cluster",
		},
		{name: "absent key", args: []string{"get", "absent"}, code: 3, words: "not found"},
		{name: "absent key, del", args: []string{"del", "absent"}, code: 3, words: "not found"},
		{name: "unknown flag", args: []string{"get", "x", "--nonsense"}, code: 2, words: "nonsense"},
		{name: "unknown command", args: []string{"nonsense"}, code: 2, words: "nonsense"},
		{name: "no key", args: []string{"get"}, code: 2, words: "KEY"},
		{name: "no value", args: []string{"put", "x"}, code: 2, words: "VALUE"},
		{name: "no such file", args: []string{"put", "x", "--file", "/nonexistent/x"}, code: 2, words: "no such file"},
		{
			name:  "output directory missing",
			args:  []string{"get", "x", "--file", "/nonexistent/x"},
			code:  2,
			words: "/nonexistent",
		},
		{name: "output file is a directory", args: []string{"get", "x", "--file", "/tmp"}, code: 2, words: "is a directory"},
		{name: "require-tls without TLS", args: []string{"get", "x", "--ca=", "--require-tls"}, code: 2, words: "--ca"},
		{
			name:  "no such CA",
			args:  []string{"get", "x", "--ca", "/nonexistent/ca.pem"},
			code:  2,
			words: "/nonexistent/ca.pem",
		},
		{
			name:  "certificate without a key",
			args:  []string{"get", "x", "--cert", "/tmp/x.pem"},
			code:  2,
			words: "certificate and key",
		},
		{
			name:  "no such token file",
			args:  []string{"get", "x", "--token-file", "/nonexistent/token"},
			code:  2,
			words: "/nonexistent/token",
		},
		{
			name:  "bad consistency",
			args:  []string{"get", "x", "--consistency", "fresh"},
			code:  2,
			words: "linearizable or stale",
		},
		{name: "bad transport", args: []string{"get", "x", "--transport", "pigeon"}, code: 2, words: "auto, shm"},
		{name: "bad output", args: []string{"get", "x", "-o", "xml"}, code: 2, words: "table, wide or json"},
		{name: "bad timeout", args: []string{"get", "x", "--timeout", "0"}, code: 2, words: "timeout"},
		{name: "bad limit", args: []string{"ls", "--limit", "-1"}, code: 2, words: "limit"},
		{name: "bad version", args: []string{"put", "x", "y", "--if-version", "z"}, code: 2, words: "if-version"},
		{
			name:  "both conditions",
			args:  []string{"put", "x", "y", "--if-version", "1", "--if-absent"},
			code:  2,
			words: "--if-absent and --if-version",
		},
		{name: "bad endpoint", args: []string{"--endpoints", "nonsense", "get", "x"}, code: 2, words: "host:port"},
		{name: "namespace without a command", args: []string{"namespace"}, code: 2, words: "expected a command"},
		{name: "conflict by version", args: []string{"put", "absent", "y", "--if-version", "7"}, code: 4, words: "conflict"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			r := c.kvctlIn(t, tc.stdin, tc.args...)
			r.failed(t, tc.code, tc.words)
		})
	}
	require.Zero(t, c.kvctl(t, "put", "once", "x", "--if-absent").code)
	c.kvctl(t, "put", "once", "x", "--if-absent").failed(t, 4, "conflict")
}

// TestKvctlWrongServer checks the errors for endpoints that are unreachable or are not kvd nodes.
func TestKvctlWrongServer(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := sharedNodes(t)
	web := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(web.Close)
	silent := listen(t, func(net.Conn) {})
	rude := listen(t, func(conn net.Conn) { _ = conn.Close() })
	banner := listen(t, func(conn net.Conn) { _, _ = conn.Write([]byte("SSH-2.0-OpenSSH_9.9\r\n")) })
	other := grpc.NewServer()
	healthpb.RegisterHealthServer(other, health.NewServer())
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	done := make(chan error, 1)
	go func() { done <- other.Serve(l) }()
	t.Cleanup(func() { other.Stop(); <-done })

	const timeout = time.Second
	for _, tc := range []struct{ name, addr, words string }{
		{name: "no listener", addr: freeAddr(t), words: "connection refused"},
		{name: "plain HTTP", addr: web.Listener.Addr().String(), words: "gRPC"},
		{name: "silence", addr: silent, words: "did not respond"},
		{name: "connection closed", addr: rude, words: ""},
		{name: "SSH", addr: banner, words: "gRPC"},
		{name: "another gRPC service", addr: l.Addr().String(), words: "not a kvd node"},
		{name: "no such host", addr: "kvd.invalid:7400", words: "kvd.invalid"},
	} {
		for _, args := range [][]string{{"get", "x"}, {"put", "x", "y"}, {"ls"}, {"namespace", "ls"}, {"status"}} {
			t.Run(tc.name+" "+args[0], func(t *testing.T) {
				t.Parallel()
				r := kvctl(t, nil, append([]string{"--endpoints", tc.addr, "--timeout", timeout.String()}, args...)...)
				r.failed(t, 5, tc.words)
			})
		}
	}
	for name, addr := range map[string]string{
		"TCP transport port": c.Node(1).TCP,
		"metrics port":       strings.TrimSuffix(strings.TrimPrefix(c.Node(1).Metrics, "https://"), "/metrics"),
		"plain HTTP":         web.Listener.Addr().String(),
		"silence":            silent,
	} {
		t.Run(name+" with TLS", func(t *testing.T) {
			t.Parallel()
			c.kvctl(t, "--endpoints", addr, "--timeout", timeout.String(), "get", "x").failed(t, 5, addr, "port")
		})
	}
	t.Run("one valid endpoint among several", func(t *testing.T) {
		r := c.kvctl(t, "--endpoints", freeAddr(t)+","+silent+","+c.Node(2).Address, "put", "several", "x")
		require.Zero(t, r.code, r.text())
	})
}

// listen serves connections until the test ends.
func listen(t testing.TB, serve func(net.Conn)) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	done := make(chan []net.Conn, 1)
	go func() {
		var conns []net.Conn
		for {
			conn, err := l.Accept()
			if err != nil {
				done <- conns
				return
			}
			conns = append(conns, conn)
			serve(conn)
		}
	}()
	t.Cleanup(func() {
		_ = l.Close()
		for _, conn := range <-done {
			_ = conn.Close()
		}
	})
	return l.Addr().String()
}

// TestKvctlWithoutQuorum checks that stale reads succeed without a quorum, while linearizable reads
// and writes fail.
func TestKvctlWithoutQuorum(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := newCluster(t, devcluster.Config{})
	fill(t, c.dial(t, nil), "half", 8, 100)
	c.awaitConverged(t)
	for _, id := range []uint64{1, 2} {
		require.NoError(t, c.Node(id).Kill())
	}
	const timeout = 2 * time.Second
	for _, transport := range []string{"auto", "tcp", "grpc"} {
		for _, args := range [][]string{
			{"get", "half/000003"}, {"put", "half/000003", "x"}, {"del", "half/000003"}, {"ls", "half/"},
		} {
			if transport != "auto" && args[0] != "get" {
				continue
			}
			r := c.kvctl(t, append(args, "--timeout", timeout.String(), "--transport", transport)...)
			require.Contains(t, []int{5, 7}, r.code, "%v: %s", args, r.text())
			if args[0] == "get" || args[0] == "ls" {
				require.Equal(t, 5, r.code, r.text())
			}
			r.failed(t, r.code)
		}
		t.Run("stale over "+transport, func(t *testing.T) {
			r := c.kvctl(t, "get", "half/000003", "--consistency", "stale", "--timeout", "5s", "--transport", transport)
			require.Zero(t, r.code, r.text())
			require.Equal(t, valueOf("half/000003", 100), r.stdout)
		})
	}
	r := c.kvctl(t, "status", "--timeout", "5s")
	require.Zero(t, r.code)
	require.Equal(t, 2, strings.Count(r.stdout, "  unreachable\n"), r.stdout)
	require.NoError(t, c.Node(3).Kill())
	c.kvctl(t, "get", "key", "--timeout", timeout.String()).failed(t, 5, "connection refused")
	c.kvctl(t, "status", "--timeout", timeout.String()).failed(t, 5, "connection refused")
}

// TestKvctlList covers pagination, prefixes, limits, start keys and binary keys.
func TestKvctlList(t *testing.T) {
	testutil.Slow(t)
	c := sharedNodes(t)
	cl := c.dial(t, nil)
	values := fill(t, cl, "list/many", 3000, 10)
	want := []string{"list/bin/\x00\xff", "list/bin/a\nb", "list/bin/\x1b[31m", "list/bin/ä"}
	for _, k := range want {
		ctx, cancel := withTimeout(waitTimeout)
		_, err := cl.Put(ctx, []byte(k), []byte("x"))
		cancel()
		require.NoError(t, err)
	}
	slices.Sort(want)
	require.Equal(t, want, listJSON(t, c, "list/bin/"))
	table := c.kvctl(t, "ls", "list/bin/")
	require.Zero(t, table.code)
	require.Equal(t, 1+len(want), strings.Count(table.stdout, "\n"), "want one line per key:\n%q", table.stdout)
	require.NotContains(t, table.stdout, "\x1b")

	var keys []string
	for k := range values {
		keys = append(keys, k)
	}
	slices.Sort(keys)
	require.Equal(t, keys, listJSON(t, c, "list/many/"))
	require.Equal(t, keys[:17], listJSON(t, c, "list/many/", "--limit", "17"))
	require.Equal(t, keys[1000:1700], listJSON(t, c, "list/many/", "--limit", "700", "--start-after", keys[999]))
	require.Equal(t, keys[2990:], listJSON(t, c, "list/many/00299"))
	require.Empty(t, listJSON(t, c, "list/none"))
	require.Empty(t, listJSON(t, c, "list/many/", "--start-after", "list/many/9"))
	require.Equal(t, keys, listJSON(t, c, "list/many/", "--consistency", "linearizable"))
}

func listJSON(t testing.TB, c *cluster, args ...string) []string {
	t.Helper()
	r := c.kvctl(t, append([]string{"ls", "-o", "json"}, args...)...)
	require.Zero(t, r.code, r.stderr)
	var keys []string
	for dec := json.NewDecoder(strings.NewReader(r.stdout)); dec.More(); {
		var item struct {
			Key    string
			Base64 string `json:"key_base64"`
		}
		require.NoError(t, dec.Decode(&item))
		if item.Base64 != "" {
			b, err := base64.StdEncoding.DecodeString(item.Base64)
			require.NoError(t, err)
			item.Key = string(b)
		}
		keys = append(keys, item.Key)
	}
	return keys
}

// TestKvctlNamespaces checks that namespaces are isolated and that immutable values cannot change.
func TestKvctlNamespaces(t *testing.T) {
	c := sharedNodes(t)
	require.Zero(t, c.kvctl(t, "namespace", "create", "apart", "--immutable").code)
	put := func(args ...string) result { return c.kvctl(t, append([]string{"-n", "apart"}, args...)...) }
	require.Zero(t, put("put", "k", "one").code)
	require.Zero(t, put("put", "k", "one").code, "rewriting the same value must succeed")
	put("put", "k", "two").failed(t, 4, "conflict")
	require.Equal(t, "one", put("get", "k").stdout)
	c.kvctl(t, "get", "k").failed(t, 3, kvd.ErrNotFound.Error())
}
