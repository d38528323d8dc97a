//go:build e2e

package mount

import (
	"encoding/json"
	"fmt"
	"math"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A mount cannot see whether a job waits, so the page must give its share and no verdict.
func TestStatusPageShowsShareOfMount(t *testing.T) {
	testutil.Slow(t)
	files := s3test.Generated{Count: 5000, Size: 10}
	origin := s3test.Start(map[string]s3test.Bucket{"b": files})
	defer origin.Close()
	c := ownCluster(t, 1, "--store="+origin.BucketURL("b"))
	m := c.namespace(t, admin.NamespaceSpec{Origin: "s3://b"}).mount("--snapshot")

	next := 0
	for _, latency := range []time.Duration{100 * time.Millisecond, 0} {
		origin.SetFaults(s3test.Faults{Latency: latency})
		var page struct {
			Findings []struct{ Level, Code string }
			Ranks    []struct{ Wait float64 }
		}
		testutil.Eventually(t, "the status page agrees with the reader", func() bool {
			var waited time.Duration
			start := time.Now()
			for range 10 {
				before := time.Now()
				readFile(t, m.path(files.Key(next)))
				waited += time.Since(before)
				next++
				<-time.After(200 * time.Millisecond) // the job's own work
			}
			share := waited.Seconds() / time.Since(start).Seconds()
			resp, err := creds.HTTPClient().Get(c.Node(1).StatusPage() + "api/status")
			require.NoError(t, err)
			defer func() { _ = resp.Body.Close() }()
			require.NoError(t, json.NewDecoder(resp.Body).Decode(&page))
			t.Logf("the reader waits %.2f of its time, and the page has %+v", share, page.Ranks)
			return len(page.Ranks) == 1 && math.Abs(page.Ranks[0].Wait-share) < 0.05
		})
		require.Equal(t, "unmeasured", page.Findings[0].Code)
		require.Equal(t, "info", page.Findings[0].Level)
	}
}

// ioCounter returns a field of a process's I/O statistics.
func ioCounter(t *testing.T, pid int, name string) (n int64) {
	_, rest, _ := strings.Cut(readFile(t, fmt.Sprintf("/proc/%d/io", pid)), name+":")
	_, err := fmt.Sscan(rest, &n)
	require.NoError(t, err)
	return n
}

// TestRandomReadsMoveLittleMore compares the bytes that a mount receives, and those that the bucket
// sends, with what the kernel asks the mount for.
func TestRandomReadsMoveLittleMore(t *testing.T) {
	testutil.Slow(t)
	const samples, kib = 50, 1 << 10
	cases := []struct {
		how        string // see testdata/samples.py
		size       int
		warm, cold float64 // limits, relative to the kernel's requests
	}{
		{how: "mapped", size: 4 * kib, warm: 1.3, cold: 1.05},
		{how: "advised", size: 4 * kib, warm: 8.5, cold: 1.05}, // a block has 32 KiB
		{how: "unbuffered", size: 4 * kib, warm: 8.5, cold: 1.05},
		{how: "unbuffered", size: 110 * kib, warm: 1.4, cold: 1.05},
		{how: "buffered", size: 4 * kib, warm: 1.3, cold: 1.05},
		{how: "mapped", size: 110 * kib, warm: 1.3, cold: 5}, // several requests, the second of which loads the chunk
	}
	files := s3test.Generated{Count: len(cases), Size: 64 << 30}
	origin := s3test.Start(map[string]s3test.Bucket{"b": files})
	defer origin.Close()
	c := ownCluster(t, 1, "--store="+origin.BucketURL("b"), "--arena-size=1GiB")
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "s3://b"})

	for i, tc := range cases {
		type result struct {
			digest                   string
			asked, received, fetched float64
		}
		// pass reads the samples through a new mount, so that the kernel has cached nothing.
		pass := func() result {
			m := ns.mount("--snapshot", "--transport=tcp")
			defer m.stop(syscall.SIGKILL)
			// The mount writes little but its answers to the kernel, and reads little but the network.
			wrote := ioCounter(t, m.server(), "wchar")
			read := ioCounter(t, m.server(), "rchar")
			sent := origin.Counts().Bytes
			command := fmt.Sprintln("python3 testdata/samples.py", m.path(files.Key(i)), tc.how, tc.size, samples)
			digest := shell(t, ".", command)
			return result{
				digest:   digest,
				asked:    float64(ioCounter(t, m.server(), "wchar") - wrote),
				received: float64(ioCounter(t, m.server(), "rchar") - read),
				fetched:  float64(origin.Counts().Bytes - sent),
			}
		}
		cold := pass()
		loading := pass()
		warm := pass()
		name := fmt.Sprintf("%s, %d KiB", tc.how, tc.size/kib)
		used := float64(samples * tc.size)
		t.Logf("%s: for each byte used, the kernel asks for %.2f, the network carries %.2f, and a cold bucket sends %.2f",
			name, warm.asked/used, warm.received/used, cold.fetched/used)
		require.Equal(t, loading.digest, cold.digest, name)
		require.Equal(t, loading.digest, warm.digest, name)
		require.GreaterOrEqual(t, min(warm.asked, warm.received), used, "the counters miss some bytes")
		assert.Less(t, cold.fetched/cold.asked, tc.cold, name)
		assert.Less(t, warm.received/warm.asked, tc.warm, name)
		assert.Zero(t, warm.fetched, "%s: the second pass must fill the cache", name)
	}
}
