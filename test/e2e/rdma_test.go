//go:build rdmaguest

package e2e

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// These tests run in the rdmaguest VM. The nodes share one Soft-RoCE device, and each has its own
// address and GID.

func guestEnv(t testing.TB, name string) string {
	t.Helper()
	v := os.Getenv(name)
	require.NotEmpty(t, v, "%s is not set; run this test with make test-rdma", name)
	return v
}

// rdmaConfig returns the configuration of a cluster that serves reads over verbs and TCP.
func rdmaConfig(t testing.TB) devcluster.Config {
	t.Helper()
	return devcluster.Config{
		Hosts: rxeAddrs(t)[:3],
		// A long Raft tick interval avoids spurious elections on emulated CPUs.
		Args: []string{"--transports", "verbs,tcp", "--tick", "200ms", "--require-rdma", "--pprof",
			// Exclude the guest's iWARP device so that nodes cannot fail over to it.
			"--rdma-devices", guestEnv(t, "KVD_GUEST_RXE")},
	}
}

// overVerbs selects the verbs transport, with timeouts suitable for emulated CPUs.
func overVerbs(cfg *core.Config) {
	cfg.Transport = "verbs"
	cfg.ConnectTimeout = 20 * time.Second
	cfg.HedgeMin = 200 * time.Millisecond
}

func overAuto(cfg *core.Config) {
	overVerbs(cfg)
	cfg.Transport = kvd.TransportAuto
}

// rdmaNodes starts a cluster with rdmaConfig. Tests do not share one, because even idle nodes take
// much of the emulated CPUs from a test that starts others.
func rdmaNodes(t testing.TB) *cluster {
	t.Helper()
	return newCluster(t, rdmaConfig(t))
}

func runTool(t testing.TB, name string, args ...string) string {
	t.Helper()
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, name, args...).CombinedOutput()
	require.NoError(t, err, "%s %v: %s (%v)", name, args, out, ctx.Err())
	return string(out)
}

// TestRDMATree loads a directory tree and verifies every file over verbs.
func TestRDMATree(t *testing.T) {
	c := rdmaNodes(t)
	want := map[string][sha256.Size]byte{}
	var files []string
	require.NoError(t, filepath.WalkDir("/tree", func(p string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		b, err := os.ReadFile(p)
		want[p] = sha256.Sum256(b)
		files = append(files, p)
		return err
	}))
	require.Greater(t, len(files), 100, "make test-rdma copies a directory to /tree")
	writer, reader := c.dial(t, overAuto), c.dial(t, overVerbs)
	each := func(f func(file string) error) {
		var wg sync.WaitGroup
		for w := range 4 {
			wg.Go(func() {
				for i := w; i < len(files); i += 4 {
					if err := f(files[i]); err != nil {
						t.Errorf("%s: %v", files[i], err)
						return
					}
				}
			})
		}
		wg.Wait()
	}
	each(func(file string) error {
		b, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		ctx, cancel := withTimeout(waitTimeout)
		defer cancel()
		_, err = writer.Put(ctx, []byte(file), b)
		return err
	})
	verify := func() {
		each(func(file string) error {
			ctx, cancel := withTimeout(waitTimeout)
			defer cancel()
			v, err := reader.Get(ctx, []byte(file))
			if err == nil && sha256.Sum256(v.Data) != want[file] {
				err = fmt.Errorf("SHA-256 mismatch in %d-byte value", len(v.Data))
			}
			return err
		})
	}
	verify() // Fill the location cache.
	require.False(t, t.Failed())
	await(t, "the whole tree is read over verbs", func() error {
		d := statsDuring(reader, verify)
		require.False(t, t.Failed())
		if n := getsVia(d, "verbs"); n != uint64(len(files)) {
			return fmt.Errorf("%d of %d gets used verbs: fallbacks %v, retries %v", n, len(files), d.Fallbacks, d.Retries)
		}
		return nil
	})
	t.Logf("%d files", len(files))

	// kvctl can also read over verbs.
	r := command{
		bin:   kvctlBin,
		limit: waitTimeout,
		env:   c.env(),
		args: []string{
			"--transport", "verbs", "--require-rdma", "--timeout", "60s", "-v", "get", files[0],
		},
	}.run(t)
	require.Zero(t, r.code, r.stderr)
	require.Equal(t, want[files[0]], sha256.Sum256([]byte(r.stdout)))
	require.Contains(t, r.stderr, "verbs")
}

// TestRDMAReadCounts checks how many READs a get costs and that none involves a node's CPU.
func TestRDMAReadCounts(t *testing.T) {
	testutil.Slow(t)
	c := rdmaNodes(t)
	values := fill(t, c.dial(t, overAuto), "counts", 48, 1024)
	n := uint64(len(values))
	cl := c.dial(t, overVerbs)
	warmUp(t, cl, values)
	served := c.readsServed(t)
	d := steadyStats(t, cl, func() { checkValues(t, cl, values) })
	require.Equal(t, n, getsVia(d, "verbs"))
	require.Equal(t, n, d.ObjectReads, "each get must read the object once")
	require.Equal(t, 2*n, d.RecordReads, "each get reads the control records of the leader and one follower")
	require.Zero(t, d.BucketReads+d.Queries)

	// Concurrent gets share the READs that check the leader's term with a quorum. How many they
	// share depends on goroutine scheduling and elections, so take the best of several rounds.
	best := 9.0
	for round := 0; round < 12 && best > 1.3; round++ {
		d := statsDuring(cl, func() { c.getConcurrently(t, cl, values, 16, 50) })
		if getsVia(d, "verbs") == d.TotalGets() {
			best = min(best, float64(d.TotalReads())/float64(d.TotalGets()))
		}
	}
	t.Logf("%.3f READs per get with 16 callers", best)
	require.LessOrEqual(t, best, 1.3)

	// Gets must also be one-sided when the key is missing or its location is not cached.
	cold := c.dial(t, func(cfg *core.Config) { overVerbs(cfg); cfg.MaxLocations = -1 })
	checkValues(t, cold, values)
	d = steadyStats(t, cold, func() { checkValues(t, cold, values) })
	require.Equal(t, n, getsVia(d, "verbs"))
	for i := range 8 {
		_, err := cl.Get(context.Background(), fmt.Appendf(nil, "counts/none/%d", i))
		require.ErrorIs(t, err, kvd.ErrNotFound)
	}
	require.Equal(t, served, c.readsServed(t), "nodes served READs or lookups in software")
}

// TestRDMAImmutableReadCounts checks that a get with a cached location in an immutable namespace
// costs one READ.
func TestRDMAImmutableReadCounts(t *testing.T) {
	testutil.Slow(t)
	c := rdmaNodes(t)
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	_, err := c.admin(t).CreateNamespace(ctx, admin.NamespaceSpec{Name: "rdma-immutable", Immutable: true})
	require.NoError(t, err)
	in := func(cfg *core.Config) { overVerbs(cfg); cfg.Namespace = "rdma-immutable" }
	cl := c.dial(t, in)
	values := fill(t, cl, "imm", 24, 1024)
	c.awaitConverged(t)
	checkValues(t, cl, values)
	await(t, "each hit is exactly one READ", func() error {
		d := steadyStats(t, cl, func() { checkValues(t, cl, values) })
		if n := uint64(len(values)); getsVia(d, "verbs") != n || d.TotalReads() != n || d.Confirmations+d.Queries > 0 {
			return fmt.Errorf("%d hits: %d over verbs, %d READs, %d confirmations, %d lookups",
				n, getsVia(d, "verbs"), d.TotalReads(), d.Confirmations, d.Queries)
		}
		return nil
	})
}

// TestRDMARegisteredMemory checks that batches arrive intact in registered memory.
func TestRDMARegisteredMemory(t *testing.T) {
	testutil.Slow(t)
	c := rdmaNodes(t)
	const size = 20_000
	values := fill(t, c.dial(t, overAuto), "registered", 12, size)
	cl := c.dial(t, overVerbs)
	warmUp(t, cl, values)
	mem, err := rdma.AllocMemory("kvd-test", uint64(size*len(values)), rdma.MemoryOptions{})
	require.NoError(t, err)
	defer func() { require.NoError(t, mem.Free()) }()
	dst := mem.Bytes()
	deregister, err := cl.RegisterMemory(dst)
	require.NoError(t, err)
	defer func() { require.NoError(t, deregister()) }()
	var keys [][]byte
	for k := range values {
		keys = append(keys, []byte(k))
	}
	d := steadyStats(t, cl, func() {
		clear(dst)
		for i, r := range cl.GetMany(t.Context(), core.Items(keys...), dst) {
			require.NoError(t, r.Err)
			require.True(t, values[string(keys[i])] == string(dst[r.Offset:][:len(r.Value.Data)]))
		}
	})
	n := uint64(len(values))
	require.Equal(t, n, getsVia(d, "verbs"))
	require.Equal(t, n, d.ObjectReads)
}

// getConcurrently runs gets from several goroutines and checks every value.
func (c *cluster) getConcurrently(t testing.TB, cl *core.Client, values map[string]string, callers, each int) {
	t.Helper()
	var keys [][]byte
	for k := range values {
		keys = append(keys, []byte(k))
	}
	var wg sync.WaitGroup
	for w := range callers {
		wg.Go(func() {
			for i := range each {
				k := keys[(w*37+i)%len(keys)]
				v, err := cl.Get(context.Background(), k)
				if err != nil || string(v.Data) != values[string(k)] {
					t.Errorf("%s: %v", k, err)
					return
				}
			}
		})
	}
	wg.Wait()
}

var servedMetric = regexp.MustCompile(`^(kvd_transport_(?:reads|queries)_total\{transport="(?:verbs|tcp)"\}) (\S+)`)

// readsServed returns the number of READs and lookups that the nodes' CPUs served rather than the
// RDMA device, by node and transport.
func (c *cluster) readsServed(t testing.TB) map[string]float64 {
	t.Helper()
	counts := map[string]float64{}
	for _, n := range c.Nodes() {
		for m, v := range metrics(t, n.Metrics, servedMetric) {
			counts[fmt.Sprintf("node %d %s", n.ID, m)] = v
		}
	}
	require.NotEmpty(t, counts)
	return counts
}

// TestRDMAStoppedLeader pauses a leader with SIGSTOP, which leaves its memory readable through the
// device. Once a new leader acknowledges a write, no linearizable get may return the old value.
func TestRDMAStoppedLeader(t *testing.T) {
	testutil.Slow(t)
	cfg := rdmaConfig(t)
	cfg.Args = append(cfg.Args, "--tick", "400ms") // Delay the election so that gets can run first.
	c := newCluster(t, cfg)
	const stopped = 1
	model := newOracle(20)
	writer := c.dial(t, func(cfg *core.Config) { overAuto(cfg); cfg.Endpoints = c.Endpoints()[1:] })
	model.putAll(t, writer, 1)
	c.setLeader(t, stopped)
	w := &watcher{
		name: "verbs", model: model, c: c.dial(t, func(cfg *core.Config) { overVerbs(cfg); cfg.CallTimeout = waitTimeout }),
	}
	w.warm(t)
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	stop := func() { cancel(); wg.Wait() }
	defer stop()

	require.NoError(t, c.Node(stopped).Signal(syscall.SIGSTOP))
	defer func() { _ = c.Node(stopped).Signal(syscall.SIGCONT) }()
	w.readsStoppedMemory(t)
	wg.Go(func() {
		w.run(ctx)
	})
	model.putAll(t, writer, 2) // A newly elected leader acknowledges these writes.
	for i := range model.keys {
		round, violation, err := model.get(context.Background(), w.c, i)
		require.NoError(t, violation)
		require.NoError(t, err)
		require.GreaterOrEqual(t, round, 2, model.keys[i])
	}
	awaitPasses(t, []*watcher{w})
	require.NoError(t, c.Node(stopped).Signal(syscall.SIGCONT))
	model.putAll(t, writer, 3)
	awaitPasses(t, []*watcher{w})
	stop()
	require.NoError(t, w.violation)
	require.Empty(t, w.failures)
	w.warm(t) // Wait until all gets use the verbs transport again.
	t.Logf("%d passes, retries %v, fallbacks %v", w.rounds.Load(), w.c.Stats().Retries, w.c.Stats().Fallbacks)
}

func TestRDMAFaults(t *testing.T) {
	testutil.Slow(t)
	c := rdmaNodes(t)
	t.Run("kill", func(t *testing.T) { rdmaKill(t, c) })
	t.Run("device lost", func(t *testing.T) { rdmaDeviceLost(t, c) })
}

// rdmaKill kills and restarts two nodes in turn under load. Acknowledged writes must survive, and
// the old process's memory must be unreadable before the new process serves.
func rdmaKill(t *testing.T, c *cluster) {
	reader := c.dial(t, overVerbs)
	values := fill(t, c.dial(t, overAuto), "still", 20, 700)
	l := startLoad(t, "kill", c.dial(t, overVerbs))
	stop := keepReading(t, values, reader)
	l.awaitProgress(t)
	for _, id := range []uint64{1, 2} {
		n := c.Node(id)
		dead := startFenceProbe(t, n)
		require.NoError(t, n.Signal(syscall.SIGKILL))
		if id == 1 {
			l.awaitProgress(t) // The other two nodes keep serving every shard.
		}
		await(t, "the node restarts", func() error { return n.Start() })
		c.awaitServing(t, id)
		dead.requireFenced(t, n)
		l.awaitProgress(t)
	}
	gets := stop()
	l.pause()
	l.verify(t, reader)
	l.verify(t, c.dial(t, overAuto))
	warmUp(t, reader, values)
	for _, p := range reader.Stats().Peers {
		require.Equal(t, "verbs", p.Transport, "%+v", p)
	}
	t.Logf("%d gets; %d puts acknowledged, %d of unknown outcome, %d refused",
		gets, l.acked.Load(), l.unknown.Load(), l.refused.Load())
}

// rdmaDeviceLost removes the RDMA device under load. Gets must fall back to TCP and return to verbs
// when the device reappears with different GID indexes. The test then removes one GID, and finally
// takes the port down.
func rdmaDeviceLost(t *testing.T, c *cluster) {
	values := fill(t, c.dial(t, overAuto), "device", 30, 900)
	// These nodes do not serve shared memory, so the client prefers verbs, then TCP.
	cl := c.dial(t, overAuto)
	l := startLoad(t, "device-load", c.dial(t, overAuto))
	warmUp(t, cl, values)
	require.Equal(t, getsVia(cl.Stats(), "verbs"), cl.Stats().TotalGets()-getsVia(cl.Stats(), "tcp", kvd.TransportGRPC))
	stop := keepReading(t, values, cl)

	netdev := guestEnv(t, "KVD_GUEST_RXE_NETDEV")
	device := guestEnv(t, "KVD_GUEST_RXE")
	addrs := rxeAddrs(t)
	index := rxeGID(t, addrs[0])
	// This blocks until all users close the device.
	took := timed(func() { runTool(t, "/usr/sbin/rdma", "link", "delete", device) })
	t.Logf("device removed in %v", took.Round(time.Millisecond))
	added := false
	add := func() {
		runTool(t, "/usr/sbin/rdma", "link", "add", device, "type", "rxe", "netdev", netdev)
		added = true
	}
	defer func() {
		if !added {
			add()
		}
	}()
	before := cl.Stats()
	await(t, "gets continue without the device", func() error {
		if n := getsVia(cl.Stats().Sub(before), "tcp"); n < 50 {
			return fmt.Errorf("%d gets over tcp: peers %+v", n, cl.Stats().Peers)
		}
		return nil
	})
	l.awaitProgress(t)
	var reasons []string
	for _, f := range cl.Stats().TransportFallbacks {
		if f.Transport == "verbs" {
			reasons = append(reasons, f.Reason)
		}
	}
	require.NotEmpty(t, reasons, "the fallback from verbs must be counted")

	readdress(t, addrs[0])
	add()
	require.NotEqual(t, index, rxeGID(t, addrs[0]))
	awaitVerbs := func() {
		await(t, "all nodes are read over verbs again", func() error {
			for _, p := range cl.Stats().Peers {
				if p.Transport != "verbs" || !p.Connected {
					return fmt.Errorf("node %d uses %s: %s", p.NodeID, p.Transport, p.Reason)
				}
			}
			return nil
		})
	}
	awaitVerbs()
	connections := cl.Stats().Peers[1].Connections
	readdress(t, addrs[1])
	await(t, "node 2 is connected by its new GID", func() error {
		if cl.Stats().Peers[1].Connections == connections {
			return errors.New("the connection still uses the removed GID")
		}
		return nil
	})
	awaitVerbs()
	gets := stop()
	l.pause()
	l.verify(t, cl)
	warmUp(t, cl, values)
	d := steadyStats(t, cl, func() { checkValues(t, cl, values) })
	require.Equal(t, uint64(len(values)), getsVia(d, "verbs"))
	t.Logf("%d gets and %d puts succeeded; fallbacks from verbs: %v", gets, l.acked.Load(), reasons)

	// Taking down the RDMA device's network interface breaks every transport, because the nodes' IP
	// addresses are on that interface. Gets must not hang, and must recover afterward.
	runTool(t, "/usr/sbin/ip", "link", "set", netdev, "down")
	up := func() { runTool(t, "/usr/sbin/ip", "link", "set", netdev, "up") }
	defer up()
	for k, want := range values {
		ctx, cancel := withTimeout(time.Second)
		v, err := cl.Get(ctx, []byte(k))
		cancel()
		if err == nil {
			require.True(t, want == string(v.Data))
			continue
		}
		require.True(t, errors.Is(err, kvd.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded), "%v", err)
		break
	}
	up()
	warmUp(t, cl, values)
	awaitVerbs()
	checkValues(t, cl, values)
}

var liveObjects = regexp.MustCompile(`\b(pd|cq|qp|mr|cm_id|ctx|srq) (\d+)`)

// deviceObjects counts the kernel's RDMA objects by kind, across all processes.
func deviceObjects(t testing.TB) map[string]int {
	t.Helper()
	counts := map[string]int{}
	for _, m := range liveObjects.FindAllStringSubmatch(runTool(t, "/usr/sbin/rdma", "resource", "show"), -1) {
		n, err := strconv.Atoi(m[2])
		require.NoError(t, err)
		counts[m[1]] += n
	}
	require.NotEmpty(t, counts)
	return counts
}

// TestRDMAReconnects checks that short-lived clients leak no kernel objects, goroutines, file
// descriptors or memory. It uses few clients, because each takes a second in the emulated VM. The
// provider and server tests open many more connections.
func TestRDMAReconnects(t *testing.T) {
	testutil.Slow(t)
	c := rdmaNodes(t)
	values := fill(t, c.dial(t, overAuto), "again", 3, 500)
	device := guestEnv(t, "KVD_GUEST_RXE")
	visit := func() error {
		ctx, cancel := withTimeout(waitTimeout)
		defer cancel()
		cfg := c.config(c.jobToken)
		cfg.CallTimeout = waitTimeout
		cfg.DialTimeout = waitTimeout
		overVerbs(&cfg)
		cfg.Providers = []rdma.Provider{verbs.Provider{Devices: []string{device}}}
		cl, err := core.Dial(ctx, cfg)
		if err != nil {
			return err
		}
		for k, want := range values {
			v, err := cl.Get(ctx, []byte(k))
			if err == nil && string(v.Data) != want {
				err = errors.New("value mismatch")
			}
			if err != nil {
				return errors.Join(fmt.Errorf("%s: %w", k, err), cl.Close())
			}
		}
		return cl.Close()
	}
	runClients := func(clients int) {
		var visits errgroup.Group
		visits.SetLimit(4)
		for range clients {
			visits.Go(visit)
		}
		require.NoError(t, visits.Wait())
	}
	of := regexp.MustCompile(`^(go_goroutines|go_memstats_alloc_bytes|process_open_fds) (\S+)`)
	// Force a garbage collection so that the heap metric counts only live memory.
	usage := func() (now []map[string]float64) {
		for _, n := range c.Nodes() {
			metrics(t, strings.TrimSuffix(n.Metrics, "/metrics")+"/debug/pprof/heap?gc=1", of)
			now = append(now, metrics(t, n.Metrics, of))
		}
		return now
	}
	runClients(4) // Warm up pools and caches.
	objects, before := deviceObjects(t), usage()
	const (
		clients = 50
		heap    = 2 << 20 // allowed heap growth, about 40 KiB per client
	)
	took := timed(func() { runClients(clients) })
	await(t, "all client resources are released", func() error {
		// The count can drop, since the baseline may include objects that were being destroyed.
		for kind, now := range deviceObjects(t) {
			if now > objects[kind] {
				return fmt.Errorf("the device has %d %s objects, more than the baseline %v", now, kind, objects)
			}
		}
		for i, now := range usage() {
			// Allow some slack, because the Raft streams between nodes also use these resources.
			was := before[i]
			if now["go_goroutines"] > was["go_goroutines"]+clients/2 ||
				now["process_open_fds"] > was["process_open_fds"]+clients/10 ||
				now["go_memstats_alloc_bytes"] > was["go_memstats_alloc_bytes"]+heap {
				return fmt.Errorf("resource usage of node %d is %v, above the baseline %v", i+1, now, was)
			}
		}
		return nil
	})
	t.Logf("%d clients in %v; node resources before %v, after %v", clients, took.Round(time.Millisecond), before, usage())
}

func TestRDMALargeValue(t *testing.T) {
	testutil.Slow(t)
	c := rdmaNodes(t)
	digest := writeLarge(t, c.dial(t, overAuto))
	readLarge(t, c.dial(t, overVerbs), "verbs", digest)
}
