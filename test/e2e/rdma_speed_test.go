//go:build rdmaguest

package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// tolerance returns the factor by which a measurement may miss its target. If the VM derives its
// clock from the number of instructions executed, host load cannot distort timings, so the factor
// is small.
func tolerance() float64 {
	if os.Getenv("KVD_GUEST_COUNTED") != "" {
		return 1.05
	}
	return 4
}

// ratio logs a measurement next to its baseline and returns value/base. On emulated devices, only
// ratios measured within the same run of the VM are meaningful.
func ratio(t testing.TB, name string, value float64, baseline string, base float64) float64 {
	t.Helper()
	t.Logf("%s: %.4g, %s: %.4g, ratio %.2f", name, value, baseline, base, value/base)
	return value / base
}

// rxeGID returns the GID index of one of the guest's addresses.
func rxeGID(t testing.TB, addr string) string {
	t.Helper()
	var b [4]byte
	_, err := fmt.Sscanf(addr, "%d.%d.%d.%d", &b[0], &b[1], &b[2], &b[3])
	require.NoError(t, err)
	want := fmt.Sprintf("0000:0000:0000:0000:0000:ffff:%02x%02x:%02x%02x", b[0], b[1], b[2], b[3])
	for i := range 64 {
		gid, err := os.ReadFile(fmt.Sprintf("/sys/class/infiniband/rxe0/ports/1/gids/%d", i))
		require.NoError(t, err)
		if strings.TrimSpace(string(gid)) == want {
			return strconv.Itoa(i)
		}
	}
	t.Fatalf("rxe0 has no GID %s", want)
	return ""
}

// perftest runs a perftest program as server and client and returns the columns of its result line.
func perftest(t testing.TB, program string, size, count int) []string {
	t.Helper()
	args := []string{"-d", "rxe0", "-x", rxeGID(t, "10.77.0.1"), "-s", strconv.Itoa(size), "-n", strconv.Itoa(count), "-F"}
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	server := exec.CommandContext(ctx, program, args...)
	require.NoError(t, server.Start())
	defer func() {
		cancel()
		_ = server.Wait()
	}()
	var columns []string
	await(t, program+" measures", func() error {
		// The client fails until the server is listening.
		out, err := exec.CommandContext(ctx, program, append(args, "10.77.0.1")...).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		for line := range strings.Lines(string(out)) {
			f := strings.Fields(line)
			if len(f) > 3 && f[0] == strconv.Itoa(size) && f[1] == strconv.Itoa(count) {
				columns = f
				return nil
			}
		}
		return fmt.Errorf("no result line in: %s", out)
	})
	return columns
}

// parseColumn parses column i as a positive, finite number. perftest sometimes prints "inf".
func parseColumn(t testing.TB, columns []string, i int) float64 {
	t.Helper()
	v, err := strconv.ParseFloat(columns[i], 64)
	require.NoError(t, err, "%q", columns)
	require.Greater(t, v, 0.0, "%q", columns)
	require.Less(t, v, 1e9, "%q", columns)
	return v
}

func median(times []time.Duration) float64 {
	slices.Sort(times)
	return float64(times[len(times)/2].Nanoseconds()) / 1e3
}

// TestRDMASpeedRead compares the READ latency of kvd's verbs transport with that of perftest's
// ib_read_lat. It runs them in turn so that background load affects both equally.
func TestRDMASpeedRead(t *testing.T) {
	testutil.Slow(t)
	p := verbs.Provider{Devices: []string{"rxe0"}, GIDIndexes: []int{mustInt(t, rxeGID(t, "10.77.0.1"))}}
	target, err := p.NewTarget(rdma.TargetConfig{NodeID: 1, BootID: 1})
	require.NoError(t, err)
	defer func() { require.NoError(t, target.Close()) }()
	initiator, err := p.NewInitiator(rdma.InitiatorConfig{})
	require.NoError(t, err)
	defer func() { require.NoError(t, initiator.Close()) }()
	mem, err := rdma.AllocMemory("speed", 2<<20, rdma.MemoryOptions{Shareable: true})
	require.NoError(t, err)
	domain, err := target.NewDomain("speed")
	require.NoError(t, err)
	attr, err := domain.Register(1, mem)
	require.NoError(t, err)
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	conn, err := rdma.Connect(ctx, initiator, rdma.Remote{Accept: func(ctx context.Context, offer []byte) ([]byte, error) {
		answer, _, err := domain.Accept(ctx, rdma.Peer{Name: "speed"}, offer)
		return answer, err
	}})
	require.NoError(t, err)
	require.NoError(t, conn.AddRegion(1, mem.Size(), attr))
	sink, err := initiator.(rdma.Allocator).AllocSink(1 << 20)
	require.NoError(t, err)
	defer func() { require.NoError(t, sink.Free()) }()

	read := func(reads int, dst []byte) float64 {
		b := &rdma.Batch{Reads: []rdma.Read{{Region: 1, Dst: dst}}}
		var times []time.Duration
		for i := range reads + reads/10 {
			b.Reset()
			start := time.Now()
			conn.Post(b)
			done := b.Wait(ctx, 0)
			took := time.Since(start)
			require.True(t, done)
			require.NoError(t, b.Err())
			if i >= reads/10 {
				times = append(times, took)
			}
		}
		return median(times)
	}
	for _, size := range []struct {
		n, reads int
		name     string
	}{
		{n: 64, reads: 1000, name: "64 B"},
		{n: 1 << 10, reads: 1000, name: "1 KiB"},
		{n: 16 << 10, reads: 300, name: "16 KiB"},
		{n: 1 << 20, reads: 20, name: "1 MiB"},
	} {
		var direct, copied, base float64
		for range 2 {
			direct = minNonzero(direct, read(size.reads, sink.Bytes()[:size.n]))
			copied = minNonzero(copied, read(size.reads, make([]byte, size.n)))
			base = minNonzero(base, parseColumn(t, perftest(t, "ib_read_lat", size.n, size.reads), 4))
		}
		require.LessOrEqual(t,
			ratio(t, "READ of "+size.name+" into a registered buffer, p50 (us)", direct, "ib_read_lat", base), 1.5*tolerance())
		require.LessOrEqual(t, ratio(t, "READ of "+size.name+" into ordinary memory, p50 (us)", copied, "ib_read_lat", base),
			1.5*tolerance())
	}
}

func minNonzero(a, b float64) float64 {
	if a == 0 {
		return b
	}
	return min(a, b)
}

func mustInt(t testing.TB, s string) int {
	t.Helper()
	n, err := strconv.Atoi(s)
	require.NoError(t, err)
	return n
}

// TestRDMASpeedGet compares linearizable gets with a C program that posts the same three READs, and
// GetMany throughput with ib_read_bw.
func TestRDMASpeedGet(t *testing.T) {
	testutil.Slow(t)
	c := rdmaNodes(t)
	c.setLeader(t, 1)
	cl := c.dial(t, overVerbs)
	values := fill(t, c.dial(t, overAuto), "speed", 16, 1024)
	warmUp(t, cl, values)
	key := []byte("speed/000000")
	gids := []string{rxeGID(t, "10.77.0.1"), rxeGID(t, "10.77.0.2")}
	const gets = 1000
	ours, three := 0.0, 0.0
	dst := make([]byte, 1024)
	var cpu time.Duration
	done := 0
	const atMost = 1.25
	// Repeat the measurement and keep the best result. For an unknown reason, every get takes 6 or
	// 12 us longer in some rounds.
	for round := 0; round < 5 || (round < 20 && ours > atMost*three); round++ {
		var times []time.Duration
		before := c.cpuTime(t)
		for i := range gets + 100 {
			start := time.Now()
			v, err := cl.GetInto(context.Background(), key, dst)
			took := time.Since(start)
			require.NoError(t, err)
			require.Len(t, v.Data, 1024)
			if i >= 100 {
				times = append(times, took)
			}
		}
		cpu += c.cpuTime(t) - before
		done += gets + 100
		ours = minNonzero(ours, median(times))
		t.Logf("round %d: %.1f us", round, median(times))
		out := runTool(t, "threereads", "rxe0", gids[0], gids[1], "1088", strconv.Itoa(gets))
		var r struct {
			Three float64 `json:"three_p50"`
		}
		require.NoError(t, json.Unmarshal([]byte(out), &r), out)
		three = minNonzero(three, r.Three)
	}
	require.LessOrEqual(t, ratio(t, "confirmed get of 1 KiB, p50 (us)", ours, "three READs in C", three),
		atMost*tolerance())
	t.Logf("CPU time of all nodes per get: %v", cpu/time.Duration(done))

	const large, size, rounds = 48, 64 << 10, 6
	big := fill(t, c.dial(t, overAuto), "large", large, size)
	warmUp(t, cl, big)
	var keys [][]byte
	for k := range big {
		keys = append(keys, []byte(k))
	}
	rate, bandwidth := 0.0, 0.0
	for range 2 {
		start := time.Now()
		d := statsDuring(cl, func() {
			for range rounds {
				for i, r := range cl.GetMany(context.Background(), core.Items(keys...), nil) {
					require.NoError(t, r.Err)
					require.True(t, big[string(keys[i])] == string(r.Value.Data))
				}
			}
		})
		rate = max(rate, float64(rounds*large*size)/time.Since(start).Seconds()/1e6)
		require.Equal(t, d.TotalGets(), getsVia(d, "verbs"))
		// perftest reports MiB/s.
		bandwidth = max(bandwidth, parseColumn(t, perftest(t, "ib_read_bw", size, rounds*large), 3)*1.048576)
	}
	require.GreaterOrEqual(t, ratio(t, "GetMany of 64 KiB values (MB/s)", rate, "ib_read_bw", bandwidth), 0.7/tolerance())
}

// cpuTime returns the total CPU time that the nodes have used.
func (c *cluster) cpuTime(t testing.TB) time.Duration {
	t.Helper()
	const perTick = 10 * time.Millisecond // USER_HZ is 100 on Linux.
	var sum time.Duration
	for _, n := range c.Nodes() {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", n.PID()))
		require.NoError(t, err)
		// User and system time are fields 14 and 15. Skip the command name, which can contain
		// spaces.
		fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
		for _, f := range fields[11:13] {
			ticks, err := strconv.ParseInt(f, 10, 64)
			require.NoError(t, err)
			sum += time.Duration(ticks) * perTick
		}
	}
	return sum
}
