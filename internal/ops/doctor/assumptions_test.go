package doctor

import (
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/bench"
	"github.com/kvd-io/kvd/internal/ops/rdmacheck"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs"
)

func passingCheck(reader, target string) Check {
	return Check{Reader: reader, Target: target, Results: rdmacheck.Results{
		Fenced:   rdmacheck.Tally{Trials: 1e9},
		Unfenced: rdmacheck.Tally{Trials: 1e9, Violations: 7},
		Words:    rdmacheck.Tally{Trials: 2e9},
		Crashes:  rdmacheck.Tally{Trials: 3},
	}}
}

func TestSummarize(t *testing.T) {
	for _, test := range []struct {
		name   string
		change func(*Check) // one of two checks
		want   []Verdict
	}{
		{name: "unchanged", change: func(*Check) {}, want: []Verdict{Passed, Passed, Passed}},
		{
			name:   "in order without a fence",
			change: func(c *Check) { c.Unfenced.Violations = 0 },
			want:   []Verdict{NotExercised, Passed, Passed},
		},
		{
			name: "inverted only with a fence",
			change: func(c *Check) {
				c.Unfenced.Violations = 0
				c.Fenced.Violations = 1
			},
			want: []Verdict{Failed, Passed, Passed},
		},
		{name: "torn", change: func(c *Check) { c.Words.Violations = 1 }, want: []Verdict{Passed, Failed, Passed}},
		{name: "readable", change: func(c *Check) { c.Crashes.Violations = 1 }, want: []Verdict{Passed, Passed, Failed}},
		{
			name:   "no device",
			change: func(c *Check) { c.Results = rdmacheck.Results{Unsupported: "no device"} },
			want:   []Verdict{NotExercised, NotExercised, NotExercised},
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			checks := []Check{passingCheck("a", "b"), passingCheck("b", "a")}
			test.change(&checks[1])
			r := SiteReport{Assumptions: summarize(checks, nil)}
			healthy := true
			for i, a := range r.Assumptions {
				require.Equal(t, test.want[i], a.Verdict, a.Name)
				require.Equal(t, a.Verdict != Passed, strings.Contains(a.Detail, "from b to a"), a.Detail)
				healthy = healthy && a.Verdict != Failed
			}
			require.Equal(t, healthy, r.Healthy())
		})
	}
	for _, a := range summarize(nil, nil) {
		require.Equal(t, NotExercised, a.Verdict)
	}
}

func TestSummarizeNamesUntestedDevices(t *testing.T) {
	both := []rdma.Rail{{Device: "d0", RemoteDevice: "d0"}, {Device: "d1", RemoteDevice: "d1"}}
	devices := verbs.Report{Devices: []verbs.Device{{Name: "d0", Used: true}, {Name: "d1", Used: true}, {Name: "d2"}}}
	hosts := []Report{{Host: Host{Name: "a"}, RDMA: devices}, {Host: Host{Name: "b"}, RDMA: devices}}
	for _, test := range []struct {
		name   string
		change func(*Check) // the check from b to a
		want   []Verdict
	}{
		{name: "all rails", change: func(*Check) {}, want: []Verdict{Passed, Passed, Passed}},
		{
			name:   "counters on one rail",
			change: func(c *Check) { c.Rails = both[:1] },
			want:   []Verdict{NotExercised, NotExercised, Passed},
		},
		{
			name:   "crashes on one rail",
			change: func(c *Check) { c.CrashRails = both[:1] },
			want:   []Verdict{Passed, Passed, NotExercised},
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			checks := []Check{passingCheck("a", "b"), passingCheck("b", "a")}
			for i := range checks {
				checks[i].Rails = both
				checks[i].CrashRails = both
			}
			test.change(&checks[1])
			for i, a := range summarize(checks, hosts) {
				require.Equal(t, test.want[i], a.Verdict, a.Name)
				require.Equal(t, a.Verdict != Passed, strings.HasSuffix(a.Detail, "through d1 of a and d1 of b."), a.Detail)
			}
		})
	}
}

func TestPrintSiteReport(t *testing.T) {
	const name = "gpu-node-0001.rack-17.cluster.example.com"
	host := fakeHostView(files(map[string]string{
		"proc/sys/kernel/osrelease":                                "6.8.0-45-generic\n",
		"sys/class/infiniband/mlx5_0/hca_type":                     "MT4129\n",
		"sys/class/infiniband/mlx5_0/board_id":                     "MT_0000000838\n",
		"sys/class/infiniband/mlx5_0/device/vendor":                "0x15b3\n",
		"sys/class/infiniband/mlx5_0/device/device":                "0x1021\n",
		"sys/class/infiniband/mlx5_0/device/uevent":                "DRIVER=mlx5_core\n",
		"sys/class/infiniband/mlx5_0/device/driver/module/version": "24.10-1.1.4\n",
	})).collect()
	host.Name = name
	devices := verbs.Report{Devices: []verbs.Device{{Name: "mlx5_0", Firmware: "28.39.1002", Used: true}}}
	check := passingCheck(name, name)
	check.Unfenced.Violations = 0
	check.Words.Violations = 1e6
	traffic := bench.Traffic{Requested: "verbs", Bytes: map[string]uint64{"verbs": 99, "grpc": 1}}
	r := SiteReport{
		Assumptions: summarize([]Check{check}, nil),
		Checks:      []Check{check},
		Failover:    &bench.Failover{Verification: bench.Verification{Traffic: traffic, Gets: 1234}, LeaderMoves: 9},
		Hosts:       []Report{{Host: host, RDMA: devices}},
		Errors:      []string{strings.Repeat("long/path", 20) + "\nand a second line"},
	}
	var out strings.Builder
	screen := terminal.NewWriter(&out)
	screen.Width = 80
	r.Print(screen)
	for _, line := range strings.Split(out.String(), "\n") {
		require.LessOrEqual(t, utf8.RuneCountInString(line), screen.Width, line)
	}
	unwrapped := strings.Join(strings.Fields(out.String()), " ")
	for _, want := range []string{
		"model MT4129 MT_0000000838 15b3:1021, firmware 28.39.1002, driver mlx5_core 24.10-1.1.4",
		"A fence orders READs 1,000,000,000 0 not exercised",
		"A short READ returns whole words 2,000,000,000 1,000,000 failed",
		"A crashed node's memory is unreadable 3 0 passed",
		"All 1,234 gets over 99% verbs, 1% grpc were correct while leaders moved 9 times and a node was killed.",
	} {
		require.Contains(t, unwrapped, want)
	}
}

// passingSite returns the facts of a run in which the device d0 of hosts a and b has passed.
func passingSite() *SiteReport {
	r := &SiteReport{Checks: []Check{passingCheck("a", "b"), passingCheck("b", "a")}}
	for i := range r.Checks {
		c := &r.Checks[i]
		c.Rails = []rdma.Rail{{Device: "d0", RemoteDevice: "d0"}}
		c.CrashRails = c.Rails
		devices := verbs.Report{Devices: []verbs.Device{{Name: "d0", Used: true}}}
		r.Hosts = append(r.Hosts, Report{Healthy: true, Host: Host{Name: c.Reader}, RDMA: devices})
	}
	return r
}

func TestSummaryNamesUntestedCards(t *testing.T) {
	r := passingSite()
	down := verbs.Device{Name: "d1", Verdict: "no port can be used", Ports: []verbs.Port{{Number: 1, Verdict: "down"}}}
	a := &r.Hosts[0]
	a.RDMA.Devices = append(a.RDMA.Devices, down, verbs.Device{Name: "d2", Used: true})
	a.Host.Devices = []string{"d0", "d1", "d2", "d3"}
	a.Host.Adapters = []Adapter{{Address: "0000:01:00.0", Device: "d0"}, {Address: "0000:02:00.0"}}
	b := &r.Hosts[1]
	b.RDMA.Devices = append(b.RDMA.Devices, down)
	r.evaluate()
	summary := summaryOf(r)
	require.Equal(t, 4, strings.Count(summary, "Not tested:"), summary)
	require.Contains(t, summary, "Not tested: d1 of a, b: no port can be used; port 1: down")
	require.Contains(t, summary, "Not tested: d2 of a: it has not both sent and served READs")
	require.Contains(t, summary, "Not tested: d3 of a: kvd cannot open it")
	require.Contains(t, summary, "Not tested: 0000:02:00.0 of a: this PCI adapter has no RDMA device")
}

func TestSummaryReassuresOnlyIfHealthy(t *testing.T) {
	for _, test := range []struct {
		name    string
		change  func(*SiteReport)
		healthy bool
	}{
		{name: "passed", change: func(*SiteReport) {}, healthy: true},
		{name: "violation", change: func(r *SiteReport) { r.Checks[0].Words.Violations = 1 }},
		{name: "error", change: func(r *SiteReport) { r.addError(errIncomplete) }},
	} {
		t.Run(test.name, func(t *testing.T) {
			r := passingSite()
			test.change(r)
			r.evaluate()
			require.Equal(t, test.healthy, strings.Contains(summaryOf(r), "no problems"))
			require.Equal(t, test.healthy, strings.Contains(summaryOf(r), "evidence, not proof"))
		})
	}
}

func TestNothingPassesIfCardsAreUnknown(t *testing.T) {
	r := passingSite()
	r.Hosts = r.Hosts[:1]
	r.evaluate()
	for _, a := range r.Assumptions {
		require.Equal(t, NotExercised, a.Verdict, a.Name)
		require.Contains(t, a.Detail, "cards of b")
	}
}
