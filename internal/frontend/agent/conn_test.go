//go:build linux

package agent

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// FuzzRequests sends arbitrary bytes after a valid greeting, to a replicated namespace or to a cache.
// They must not cause a panic, outlast their connection or affect the next one.
func FuzzRequests(f *testing.F) {
	// Arbitrary bytes must not choose a file to overwrite.
	save := handlers[opSaveRevision]
	handlers[opSaveRevision] = func(*conn, context.Context) error { return errMalformed }
	f.Cleanup(func() { handlers[opSaveRevision] = save })

	endpoint := startNode(f)
	var backends backendSet
	hellos := map[bool][]byte{}
	attachments := map[bool][]byte{}
	var listed kvd.Item
	var revision string
	for isCache, namespace := range map[bool]string{false: "default", true: "cache"} {
		s := settings{Endpoints: endpoint, Namespace: namespace, Timeout: testutil.WaitTimeout}
		b, err := backends.acquire(f.Context(), s, "fuzz", "") // keeps the backend between connections
		require.NoError(f, err)
		f.Cleanup(func() { backends.release(b) })
		args, err := json.Marshal(map[string]any{"protocol": compat.Agent.Max, "settings": s, "backend": b.id})
		require.NoError(f, err)
		hellos[isCache] = encodeRequest(opHello, "", string(args))
		attachments[isCache] = encodeRequest(opAttach, "", string(args))
		if isCache {
			listing, err := b.client.Listing(f.Context(), []byte("d/"))
			require.NoError(f, err)
			items, err := listing.Items(f.Context(), []int64{0})
			require.NoError(f, err)
			listed = items[0]
			revision = listing.Revision()
		}
	}
	for _, seed := range seedRequests(listed, revision) {
		f.Add(false, seed)
		f.Add(true, seed)
	}

	f.Fuzz(func(t *testing.T, isCache bool, requests []byte) {
		exchange(t, &backends, slices.Concat(hellos[isCache], requests))
		exchange(t, &backends, slices.Concat(attachments[isCache], requests))
		out := exchange(t, &backends, slices.Concat(hellos[isCache], encodeRequest(opStats, "", "")))
		require.Contains(t, string(out), `"agent_pid"`)
	})
}

// seedRequests returns sequences of requests that together use every operation.
func seedRequests(listed kvd.Item, revision string) [][]byte {
	mapped := func(requests ...[]byte) []byte {
		return slices.Concat(encodeRequest(opMap, "", "4096"), slices.Concat(requests...))
	}
	record := slices.Concat(binary.BigEndian.AppendUint16(nil, uint16(len(listed.Handle))), listed.Handle, listed.Key)
	return [][]byte{
		mapped(encodeRequest(opPut, "", `{"ttl":0,"metadata":{"a":"b"}}`, "d/a", "value"),
			encodeRequest(opGet, "", "", "d/a", "d/b")),
		mapped(encodeRequest(opGet, revision, "", "d/a"), encodeRequest(opStat, "", "", "d/a")),
		mapped(encodeRequest(opGetListed, "", "", string(record))),
		mapped(encodeRequest(opGetAt, revision, "", "d/", string(make([]byte, 16)))),
		mapped(encodeRequest(opOpen, "", `{"handle":1}`, "d/a"),
			encodeRequest(opRead, "", `{"handle":1,"offset":1,"size":2}`),
			encodeRequest(opClose, "", "1")),
		mapped(encodeRequest(opMeter, "", `{"job":"j","rank":1,"thread":2}`), mapped(), encodeRequest(opStats, "", "")),
		mapped(encodeRequest(opCreate, "", "{}", "w"), encodeRequest(opWrite, "", `{"size":4}`),
			encodeRequest(opCommit, "", "")),
		mapped(encodeRequest(opAppend, "", "{}", "w"), encodeRequest(opWrite, "", `{"size":4}`)),
		slices.Concat(encodeRequest(opCopy, "", `{"rename":true}`, "w", "x"),
			encodeRequest(opDelete, "", `{"if_version":3}`, "x")),
		slices.Concat(encodeRequest(opList, "", `{"limit":5}`, "d", "", "/"),
			encodeRequest(opList, revision, `{"keys_only":true}`, "d/")),
		slices.Concat(encodeRequest(opListing, "", "", "d/", "d/b"), encodeRequest(opDiff, "", "", revision, "", "d")),
		slices.Concat(encodeRequest(opTag, "", "", "t", revision), encodeRequest(opResolve, "", "", "t"),
			encodeRequest(opDeleteTag, "", "", "t")),
		slices.Concat(encodeRequest(opWarm, "", `{"measure_only":true,"wait":1000000000}`, "d/"),
			encodeRequest(opRevisions, "", ""), encodeRequest(opReopen, "", "")),
		encodeRequest(opFill, "", `{"handle":1,"size":2}`, "d/a"),
		slices.Concat(encodeRequest(opTree, "", `{"call":"copy"}`, "d/", "e/"),
			encodeRequest(opTree, "", `{"call":"delete","named":true}`, "\x03\x00\x00\x00e/a")),
		mapped(encodeRequest(opStore, "", "", string(binary.NativeEndian.AppendUint64(nil, 4)), "computed"),
			encodeRequest(opLookup, "", "", "computed", "d/b"), encodeRequest(opDrain, "", "")),
		encodeRequest(opFillRanges, "", "{}", "", "", ""),
		encodeRequest(opWarm, "", `{"bytes_per_second":1000000}`, "d/"),
	}
}

// encodeRequest returns a request whose first field is its arguments.
func encodeRequest(o op, revision string, fields ...string) []byte {
	out := make([]byte, requestHeaderSize)
	out[0] = byte(o)
	binary.NativeEndian.PutUint32(out[4:], uint32(len(fields)))
	binary.NativeEndian.PutUint64(out[8:], uint64(time.Minute))
	binary.NativeEndian.PutUint32(out[16:], uint32(len(revision)))
	for _, field := range fields {
		out = binary.NativeEndian.AppendUint32(out, uint32(len(field)))
	}
	out = append(out, revision...)
	for _, field := range fields {
		out = append(out, field...)
	}
	return out
}

// exchange serves a connection that sends input and then closes its end, and returns the responses.
// Unlike Serve, it does not recover from a panic.
func exchange(t *testing.T, backends *backendSet, input []byte) []byte {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	require.NoError(t, err)
	peer := &socket{fd: fds[1]}
	defer peer.close()
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { serveConn(&socket{fd: fds[0]}, backends) })
	wg.Go(func() {
		_ = peer.send(input, nil) // the agent closes the connection after a malformed request
		_ = unix.Shutdown(peer.fd, unix.SHUT_WR)
	})
	hung := time.AfterFunc(testutil.WaitTimeout, func() { panic("a request outlasted its connection") })
	defer hung.Stop()
	out, _ := io.ReadAll(peer)
	return out
}

// startNode starts a cluster of one node with the cache namespace "cache", and returns its address.
func startNode(t testing.TB) string {
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(dir, "d"), 0o755))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "d", "a"), []byte("value"), 0o644))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "d", "b"), make([]byte, 2<<20), 0o644))
	node, err := server.Start(context.Background(), server.Config{
		DataDir:     t.TempDir(),
		ListenAddr:  "127.0.0.1:0",
		Shards:      1,
		Stores:      []origin.Store{dirstore.New(dir)},
		ArenaBytes:  64 << 20,
		MinFreeDisk: 1,
		Logger:      slog.New(slog.DiscardHandler),
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, node.Stop(context.Background())) })

	operator, err := admin.Dial(kvd.Config{Endpoints: []string{node.Address()}, CallTimeout: testutil.WaitTimeout})
	require.NoError(t, err)
	defer operator.Close()
	_, err = operator.CreateNamespace(t.Context(), admin.NamespaceSpec{Name: "cache", Origin: "file://" + dir})
	require.NoError(t, err)
	return node.Address()
}

// A new Python client shares a backend only while the cluster would tell it what it has told that backend.
func TestNewClientInheritsNoLocation(t *testing.T) {
	ctx, endpoint := t.Context(), startNode(t)
	operator, err := admin.Dial(kvd.Config{Endpoints: []string{endpoint}, CallTimeout: testutil.WaitTimeout})
	require.NoError(t, err)
	defer operator.Close()
	var backends backendSet
	acquire := func(namespace, id string) *backend {
		s := settings{Endpoints: endpoint, Namespace: namespace, Timeout: testutil.WaitTimeout}
		b, err := backends.acquire(ctx, s, "test", id)
		require.NoError(t, err)
		t.Cleanup(func() { backends.release(b) })
		return b
	}
	create := func(spec admin.NamespaceSpec) {
		_, err := operator.CreateNamespace(ctx, spec)
		require.NoError(t, err)
	}
	outerURL := acquire("cache", "").client.Origin()
	require.NoError(t, operator.DropNamespace(ctx, "cache"))
	innerURL := outerURL + "d/"
	outer, inner := acquire(outerURL, ""), acquire(innerURL, "")
	require.Same(t, outer, acquire(outerURL, ""))

	create(admin.NamespaceSpec{Name: "inner", Origin: innerURL})
	require.Equal(t, []string{innerURL}, acquire(outerURL, "").client.NestedURLs())
	require.Equal(t, "inner", acquire(innerURL, "").client.Namespace())
	require.Same(t, outer, acquire(outerURL, outer.id), "an open client keeps its backend")
	testutil.Eventually(t, "the backend inside the new namespace to end", inner.lost)
	require.Equal(t, "inner", acquire(innerURL, inner.id).client.Namespace())

	create(admin.NamespaceSpec{Name: "reused"})
	acquire("reused", "")
	require.NoError(t, operator.DropNamespace(ctx, "reused"))
	create(admin.NamespaceSpec{Name: "reused"})
	_, err = acquire("reused", "").client.Put(ctx, []byte("key"), nil)
	require.NoError(t, err)
}
