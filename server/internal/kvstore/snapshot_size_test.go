//go:build !race

// Under the race detector, Pebble randomly places its cache and memtables on the Go heap, which
// would distort these measurements.

package kvstore_test

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/debug"
	runtimemetrics "runtime/metrics"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var snapshotBytes = flag.Int64("snapshot.bytes", 96<<20, "shard size for TestSnapshotSize, in bytes")

// stopTheWorld is the GODEBUG setting that disables concurrent garbage collection.
const stopTheWorld = "gcstoptheworld=1"

// sizeOldBytes is the size of the receiver's replica before the transfer.
const sizeOldBytes = 4 << 20

// peaks is the peak resource usage of a process during a transfer.
type peaks struct {
	HeapBytes  uint64 // live Go heap
	HeapBefore uint64
	RSSBytes   uint64 // includes the arena
	RSSBefore  uint64
	DiskBytes  uint64 // size of the data directory
}

// watchPeaks samples resource usage until the returned function is called.
func watchPeaks(dir string) (end func() peaks) {
	var p peaks
	stop, done := make(chan struct{}), make(chan struct{})
	runtime.GC()
	debug.FreeOSMemory() // a second collection frees finalized objects
	// Reset the kernel's record of this process's peak resident memory (VmHWM).
	_ = os.WriteFile("/proc/self/clear_refs", []byte("5"), 0)
	p.RSSBefore = residentBytes("VmRSS:")
	go func() {
		defer close(done)
		tick := time.NewTicker(2 * time.Millisecond)
		defer tick.Stop()
		sample := []runtimemetrics.Sample{{Name: "/gc/heap/live:bytes"}}
		for n := 0; ; n++ {
			runtimemetrics.Read(sample)
			if n == 0 {
				p.HeapBefore = sample[0].Value.Uint64()
			}
			p.HeapBytes = max(p.HeapBytes, sample[0].Value.Uint64())
			if n%25 == 0 {
				p.DiskBytes = max(p.DiskBytes, diskBytes(dir))
			}
			select {
			case <-tick.C:
			case <-stop:
				return
			}
		}
	}()
	return func() peaks {
		close(stop)
		<-done
		p.RSSBytes = residentBytes("VmHWM:")
		return p
	}
}

func diskBytes(dir string) (sum uint64) {
	seen := map[uint64]bool{} // count each inode once, because Pebble hard-links ingested tables
	_ = filepath.WalkDir(dir, func(_ string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return nil // deleted concurrently
		}
		if info, err := d.Info(); err == nil {
			st := info.Sys().(*syscall.Stat_t)
			if !seen[st.Ino] {
				seen[st.Ino] = true
				sum += uint64(st.Blocks) * 512
			}
		}
		return nil
	})
	return sum
}

// residentBytes returns a field of /proc/self/status in bytes, or 0 if it is unavailable.
func residentBytes(which string) uint64 {
	b, _ := os.ReadFile("/proc/self/status")
	for line := range strings.Lines(string(b)) {
		if rest, ok := strings.CutPrefix(line, which); ok {
			n, _ := strconv.ParseUint(strings.TrimSpace(strings.TrimSuffix(strings.TrimSpace(rest), "kB")), 10, 64)
			return n << 10
		}
	}
	return 0
}

const (
	sizeIndex = 1 << 20 // Raft index of the snapshot
	sizeRate  = 16 << 20
)

// sizeCore opens one of three nodes, with a single shard of the given size and applied index.
func sizeCore(
	t *testing.T, id uint64, dir string, index uint64, bytes int64, change func(*server.CoreConfig),
) *server.Core {
	m := &kvdv1.ClusterSpec{Format: 1, ClusterId: "0123456789abcdef", HashSeed: 0x5eed, Shards: 1, Replication: 3}
	for i := range uint64(3) {
		m.Nodes = append(m.Nodes, &kvdv1.NodeRecord{
			NodeId: i + 1, Incarnation: 100 + i, Address: fmt.Sprint("node-", i+1, ":1"),
		})
	}
	e, err := engine.Open(engine.Config{Dir: dir})
	require.NoError(t, err)
	conf := &raftpb.ConfState{Voters: []uint64{1, 2, 3}}
	g := e.Group(1)
	rnd := rand.NewChaCha8([32]byte{byte(id)})
	value := make([]byte, 16<<10)
	for n := int64(0); n < bytes; {
		b := g.NewBatch()
		for range 256 {
			_, _ = rnd.Read(value) // incompressible
			require.NoError(t, b.Put(1, fmt.Appendf(nil, "key-%08d", n/int64(len(value))), engine.Value{
				Data: value, Version: 1,
			}))
			n += int64(len(value))
		}
		require.NoError(t, b.SetMeta(engine.Meta{Applied: index, AppliedTerm: 1, ConfigID: 1, Conf: conf}))
		require.NoError(t, b.Commit())
	}
	// Flush so that log replay at the next start does not inflate the heap.
	require.NoError(t, e.Flush())
	b := e.Group(0).NewBatch()
	require.NoError(t, b.SetMeta(engine.Meta{Applied: 1, AppliedTerm: 1, ConfigID: 1, Conf: conf}))
	require.NoError(t, b.Commit())
	lb := e.NewLogBatch()
	for group, at := range map[uint64]uint64{0: 1, 1: index} {
		require.NoError(t, lb.SetHardState(group, &raftpb.HardState{
			Term: proto.Uint64(1), Vote: proto.Uint64(0), Commit: &at,
		}))
		require.NoError(t, lb.Reset(group, at, 1))
	}
	require.NoError(t, lb.Commit(true))
	require.NoError(t, e.Close())
	cfg := server.CoreConfig{
		Config: server.Config{
			DataDir:        dir,
			FS:             vfs.Default,
			ListenAddr:     "127.0.0.1:1",
			ArenaBytes:     32 << 20,
			MaxRegionBytes: 4 << 20,
			CacheBytes:     8 << 20,
			MinFreeDisk:    1,
			SnapshotRate:   sizeRate,
			Logger:         slog.New(slog.DiscardHandler),
		},
		NodeID:        id,
		Spec:          m,
		Reopened:      true,
		BootID:        id + 1,
		Seed:          id + 1,
		Send:          func(raft.NodeID, []raft.GroupMessage) {},
		SendHeartbeat: func(raft.NodeID, raft.NodeHeartbeat) {},
	}
	change(&cfg)
	c, err := server.OpenCore(cfg)
	require.NoError(t, err)
	return c
}

// TestSnapshotSizeReceiver runs as a subprocess of TestSnapshotSize.
func TestSnapshotSizeReceiver(t *testing.T) {
	dir := os.Getenv("KVD_SNAPSHOT_SIZE_DIR")
	if dir == "" {
		return
	}
	c := sizeCore(t, 2, dir, 2, sizeOldBytes, func(*server.CoreConfig) {})
	srv := grpc.NewServer(grpc.MaxRecvMsgSize(peer.MaxMessageBytes),
		grpc.InitialWindowSize(peer.WindowBytes), grpc.InitialConnWindowSize(peer.WindowBytes))
	c.Register(srv)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	served := make(chan error, 1)
	go func() { served <- srv.Serve(l) }()
	end := watchPeaks(dir)
	c.Host().Start()
	fmt.Println("at", l.Addr())
	require.NoError(t, c.Components().Store.Replicas.Get(1).WaitApplied(t.Context(), sizeIndex))
	p, err := json.Marshal(end())
	require.NoError(t, err)
	fmt.Println("peaks", string(p))
	keys, err := c.Components().Store.Replicas.Get(1).Store.Meta()
	require.NoError(t, err)
	fmt.Println("keys", keys.Keys)
	srv.Stop()
	require.NoError(t, <-served)
	require.NoError(t, c.Close())
}

// moveShard sends a shard of the given size to a subprocess.
func moveShard(t *testing.T, bytes int64) (sender, receiver peaks) {
	src, dst := t.TempDir(), t.TempDir()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	cmd := exec.CommandContext(ctx, os.Args[0], "-test.run", "^TestSnapshotSizeReceiver$")
	cmd.Env = append(os.Environ(), "KVD_SNAPSHOT_SIZE_DIR="+dst)
	cmd.Stderr = os.Stderr
	out, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	lines := bufio.NewScanner(out)
	readLine := func(word string) string {
		for lines.Scan() {
			if rest, ok := strings.CutPrefix(lines.Text(), word+" "); ok {
				return rest
			}
			t.Logf("receiver: %s", lines.Text())
		}
		require.Failf(t, "receiver exited early", "expected a line starting with %q", word)
		return ""
	}
	var conn atomic.Pointer[grpc.ClientConn]
	c := sizeCore(t, 1, src, sizeIndex, bytes, func(cfg *server.CoreConfig) {
		cfg.Dial = func(raft.NodeID) (grpc.ClientConnInterface, error) { return conn.Load(), nil }
	})
	cc, err := peer.New(peer.Config{}).NewConn(readLine("at"))
	require.NoError(t, err)
	conn.Store(cc)
	end := watchPeaks(src)
	began := time.Now()
	m := &raftpb.Message{
		Type: raftpb.MessageType_MsgSnap.Enum(),
		From: proto.Uint64(1),
		To:   proto.Uint64(2),
		Term: proto.Uint64(5),
	}
	done := make(chan bool, 1)
	c.Components().Store.Snapshots.SendSnapshot(2, 1, m, func(ok bool) { done <- ok })
	require.True(t, <-done)
	sent := time.Since(began)
	sender = end()
	require.NoError(t, json.Unmarshal([]byte(readLine("peaks")), &receiver))
	t.Logf("%d MiB: sent in %v, installed after %v",
		bytes>>20, sent.Round(time.Millisecond), time.Since(began).Round(time.Millisecond))
	want, err := c.Components().Store.Replicas.Get(1).Store.Meta()
	require.NoError(t, err)
	require.Equal(t, fmt.Sprint(want.Keys), readLine("keys"))
	for lines.Scan() {
	}
	require.NoError(t, cmd.Wait())
	require.NoError(t, cc.Close())
	require.NoError(t, c.Close())
	for role, p := range map[string]peaks{"sender": sender, "receiver": receiver} {
		t.Logf("%d MiB: %s peak MiB: heap %d (from %d), RSS %d (from %d), disk %d",
			bytes>>20, role, p.HeapBytes>>20, p.HeapBefore>>20, p.RSSBytes>>20, p.RSSBefore>>20, p.DiskBytes>>20)
	}
	return sender, receiver
}

// TestSnapshotSize checks that heap usage does not grow with the shard size, and that the receiver
// stores only one copy of the snapshot. Use -snapshot.bytes to try a larger shard.
func TestSnapshotSize(t *testing.T) {
	testutil.Slow(t)
	// Concurrent garbage collection counts everything allocated during a cycle as live, which
	// inflates the measured heap. It can be disabled only at startup, so rerun the test in a new
	// process.
	if !strings.Contains(os.Getenv("GODEBUG"), stopTheWorld) {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.run",
			"^TestSnapshotSize$", "-snapshot.bytes", fmt.Sprint(*snapshotBytes))
		cmd.Env = append(os.Environ(), "GODEBUG="+stopTheWorld)
		out, err := cmd.CombinedOutput()
		for line := range strings.Lines(string(out)) {
			t.Logf("| %s", line)
		}
		require.NoError(t, err)
		require.Contains(t, string(out), "--- PASS: TestSnapshotSize ")
		return
	}
	smallSender, smallReceiver := moveShard(t, *snapshotBytes/4)
	sender, receiver := moveShard(t, *snapshotBytes)
	const slack = 16 << 20 // allows for variation in the timing of garbage collection
	require.Less(t, sender.HeapBytes, smallSender.HeapBytes+slack, "the sender's heap grows with the shard")
	require.Less(t, receiver.HeapBytes, smallReceiver.HeapBytes+slack, "the receiver's heap grows with the shard")
	// The limit on disk usage leaves room for preallocated log segments.
	require.Less(t, receiver.DiskBytes, uint64(*snapshotBytes+*snapshotBytes/20+sizeOldBytes+96<<20))
}
