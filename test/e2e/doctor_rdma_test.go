//go:build rdmaguest

package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/bench"
	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestRDMADoctor checks that the doctor report includes the device, its GIDs and verbs READs.
func TestRDMADoctor(t *testing.T) {
	testutil.Slow(t)
	c := rdmaNodes(t)
	args := []string{"--timeout", "100s", "--connect-timeout", "30s", "-o", "json", "doctor", "--reads", "100"}
	r := doctorReport(t,
		command{bin: kvctlBin, args: args, env: append(c.env(), "KVD_RDMA_DEVICES=rxe*"), limit: 2 * time.Minute}.run(t))
	require.True(t, r.RDMA.Usable, r.RDMA.Verdict)
	require.Contains(t, r.Host.Devices, "rxe0")
	require.NotEmpty(t, r.Host.DeviceFiles)
	for _, f := range r.Host.DeviceFiles {
		require.Empty(t, f.Problem, f.Path)
	}
	var gids []doctorGID
	for _, d := range r.RDMA.Devices {
		require.NotEmpty(t, d.Verdict, d.Name)
		require.Equal(t, d.Name == "rxe0", d.Used, "%s: %s", d.Name, d.Verdict)
		for _, p := range d.Ports {
			for _, g := range p.GIDs {
				require.NotEmpty(t, g.Verdict)
				gids = append(gids, doctorGID{d.Name, g.Address})
			}
		}
	}
	for _, addr := range strings.Split(guestEnv(t, "KVD_GUEST_RXE_ADDRS"), ",") {
		require.Contains(t, gids, doctorGID{"rxe0", addr})
	}
	for _, n := range r.Cluster.Nodes {
		require.Equal(t, "verbs", n.Transport, n.Reason)
		verbs := pathBy(t, n, "verbs")
		require.True(t, verbs.Usable, verbs.Detail)
		require.Equal(t, 100, verbs.Reads)
		require.False(t, verbs.Confidential)
		t.Logf("node %d: p50 of a %d-byte READ is %v over verbs, %v over tcp", n.ID, verbs.Bytes,
			verbs.P50, pathBy(t, n, "tcp").P50)
	}
	for _, f := range findingsIn(r, "node") {
		require.Equal(t, doctor.Notice, f.Level, "%+v", f)
	}
	for _, id := range []uint64{1, 2, 3} {
		require.Contains(t, c.logOf(t, id), `msg="RDMA devices"`, "kvd must log its RDMA devices")
	}
}

type doctorGID struct{ device, address string }

// TestRDMABench checks that kvctl bench measures gets, the default path and the rail over verbs.
func TestRDMABench(t *testing.T) {
	c := rdmaNodes(t)
	out := command{
		bin:   kvctlBin,
		args:  quickBench("--duration=200ms", "--nodes=1", "--timeout=150s", "--connect-timeout=30s"),
		env:   append(c.env(), "KVD_RDMA_DEVICES="+guestEnv(t, "KVD_GUEST_RXE")),
		limit: 6 * time.Minute,
	}.run(t)
	report := benchReport(t, out)
	report.PrintBench(t.Output())
	requireMeasured(t, report, "verbs", "tcp", "grpc")
	require.NotContains(t, c.listKeys(t, "default"), bench.KeyPrefix)
	require.Contains(t, out.stdout, "emulated in software")
	require.Len(t, report.Network.Results, 2)
	for _, r := range report.Network.Results {
		require.Equal(t, "verbs", r.Transport)
		require.NotEmpty(t, r.Rails)
		require.Positive(t, r.BitsPerSecond)
		require.NotEmpty(t, r.Counters, "Soft-RoCE counts its packets")
	}
}

// TestRDMABenchHosts checks that Soft-RoCE passes the hardware check. It executes READs in order, so the
// fence may go unexercised.
func TestRDMABenchHosts(t *testing.T) {
	testutil.Slow(t)
	dir := tempDir(t)
	launcher := filepath.Join(dir, "launcher")
	require.NoError(t, os.WriteFile(launcher, []byte("#!/bin/sh\nshift\nexec \"$@\"\n"), 0o755))
	var hosts []string
	for i, addr := range rxeAddrs(t)[:3] {
		hosts = append(hosts, fmt.Sprintf("%s:%d", addr, 7450+10*i))
	}
	file := filepath.Join(dir, "report.json")
	out := command{
		bin: kvctlBin,
		args: []string{
			"bench", "--hosts", strings.Join(hosts, ","), "--launcher", launcher, "--file", file, "--require-rdma",
			"--transport=verbs", "--duration=200ms", "--timeout=150s", "--connect-timeout=30s",
		},
		env:   []string{"KVD_RDMA_DEVICES=" + guestEnv(t, "KVD_GUEST_RXE")},
		limit: 15 * time.Minute,
	}.run(t)
	require.Zero(t, out.code, out.text())
	require.Contains(t, out.stdout, "model Soft-RoCE")

	encoded, err := os.ReadFile(file)
	require.NoError(t, err)
	var report doctor.SiteReport
	require.NoError(t, json.Unmarshal(encoded, &report))
	screen := terminal.NewWriter(t.Output())
	screen.Width = 80
	report.Print(screen)
	require.Len(t, report.Assumptions, 3)
	for _, a := range report.Assumptions {
		require.Positive(t, a.Trials, a.Name)
		require.True(t, a.Verdict == doctor.Passed || a.Name == doctor.FenceOrdersReads, "%+v", a)
	}
	require.Positive(t, report.Failover.LeaderMoves)
	require.Positive(t, report.Failover.Bytes["verbs"])
}
