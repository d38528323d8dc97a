//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/internal/ops/rdmacheck"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/framework/fakeverbs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// launcherPassword is an argument of the launcher, which no report may contain.
const launcherPassword = "hunter2"

// benchHosts runs kvctl bench --hosts. The launcher runs the programs here, with the environment of each
// address's host.
func benchHosts(t *testing.T, addresses []string, envByHost map[string][]string) (result, doctor.SiteReport) {
	t.Helper()
	script := "#!/bin/sh\nhost=$2\nshift 2\ncase $host in\n"
	for host, env := range envByHost {
		script += fmt.Sprintf("%s) export '%s';;\n", host, strings.Join(env, "' '"))
	}
	script += "esac\nexec \"$@\"\n"
	launcher := filepath.Join(tempDir(t), "launcher")
	require.NoError(t, os.WriteFile(launcher, []byte(script), 0o755))
	file := filepath.Join(tempDir(t), "report.json")
	args := []string{
		"bench", "--hosts", strings.Join(addresses, ","), "--launcher", launcher + " " + launcherPassword,
		"--duration=20ms", "--transport=verbs", "--file", file,
	}
	out := command{bin: kvctlBin, args: args, limit: 4 * time.Minute}.run(t)
	text, report := readReport[doctor.SiteReport](t, file)
	require.NotContains(t, text+out.text(), launcherPassword)

	var printed strings.Builder
	screen := terminal.NewWriter(&printed)
	screen.Width = terminalColumns
	report.Print(screen)
	for line := range strings.SplitSeq(printed.String(), "\n") {
		require.LessOrEqual(t, utf8.RuneCountInString(line), terminalColumns, line)
	}
	_, summary, _ := strings.Cut(printed.String(), "== Summary\n")
	t.Log("\n" + summary)
	return out, report
}

// lastDevice is the number of the second device of a host in benchCards.
const lastDevice = 1

// benchCards runs kvctl bench --hosts on hosts 127.0.0.1, 127.0.0.2 and so on. Each has two devices that reorder
// READs as far as they may, and configure is called with the first host.
func benchCards(t *testing.T, hosts int, configure func(*fakeverbs.Host)) (result, doctor.SiteReport) {
	t.Helper()
	rails := []fakeverbs.Port{{Network: 0, UnknownSpeed: true}, {Network: 1, UnknownSpeed: true}}
	fabric := fakeverbs.New(t)
	var addresses []string
	envByHost := map[string][]string{}
	for i := range hosts {
		host := fabric.AddHost(rails...)
		for device := range rails {
			host.Device(device).Reorders.Store(1)
		}
		if i == 0 {
			configure(host)
		}
		name := fmt.Sprint("127.0.0.", i+1)
		_, port, _ := net.SplitHostPort(nodeAddress(t))
		addresses = append(addresses, net.JoinHostPort(name, port))
		envByHost[name] = host.Env()
	}
	return benchHosts(t, addresses, envByHost)
}

func TestCheckPassesCorrectCards(t *testing.T) {
	testutil.Slow(t)
	out, report := benchCards(t, 3, func(*fakeverbs.Host) {})
	require.Zero(t, out.code, out.text())
	require.Len(t, report.Assumptions, 3)
	for _, a := range report.Assumptions {
		require.Equal(t, doctor.Passed, a.Verdict, a.Name)
		require.Positive(t, a.Trials, a.Name)
	}
	require.Positive(t, report.Failover.LeaderMoves)
	require.Positive(t, report.Failover.Bytes["verbs"])
}

// One faulty device among four is enough.
func TestCheckNamesViolatedAssumption(t *testing.T) {
	testutil.Slow(t)
	for _, test := range []struct {
		name       string
		fault      func(*fakeverbs.Device)
		assumption string
		path       string
	}{
		{
			name:       "ignores fences",
			fault:      func(d *fakeverbs.Device) { d.IgnoresFences.Store(1) },
			assumption: doctor.FenceOrdersReads,
			path:       "from 127.0.0.1 to 127.0.0.2 violated",
		},
		{
			name:       "tears words",
			fault:      func(d *fakeverbs.Device) { d.TearsWords.Store(1) },
			assumption: doctor.WordsAreWhole,
			path:       "from 127.0.0.2 to 127.0.0.1 violated",
		},
		{
			name:       "serves a dead process",
			fault:      func(d *fakeverbs.Device) { d.ServesDead.Store(1) },
			assumption: doctor.CrashRevokesReading,
			path:       "from 127.0.0.2 to 127.0.0.1 violated",
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			out, report := benchCards(t, 2, func(h *fakeverbs.Host) { test.fault(h.Device(lastDevice)) })
			require.Equal(t, doctorFoundProblems, out.code, out.text())
			require.Empty(t, report.Errors)
			require.Contains(t, out.stdout, test.assumption+": failed.")
			for _, a := range report.Assumptions {
				require.Equal(t, a.Name == test.assumption, a.Verdict == doctor.Failed, a.Name)
				if a.Name == test.assumption {
					require.Contains(t, a.Detail, test.path)
				}
			}
		})
	}
}

// A faulty device that carries no READ shows no violation, but it must not pass.
func TestCheckNamesUnreachableDevice(t *testing.T) {
	testutil.Slow(t)
	out, report := benchCards(t, 2, func(h *fakeverbs.Host) {
		h.Port(lastDevice).Silent.Store(1)
		h.Device(lastDevice).TearsWords.Store(1)
	})
	require.Len(t, report.Assumptions, 3)
	require.Len(t, report.Hosts, 2, out.text())
	unreachable := report.Hosts[0].RDMA.Devices[lastDevice].Name + " of 127.0.0.1"
	for _, a := range report.Assumptions {
		require.Positive(t, a.Trials, a.Name)
		require.Equal(t, doctor.NotExercised, a.Verdict, a.Name)
		require.Contains(t, a.Detail, unreachable)
	}
	for _, c := range report.Checks {
		require.Len(t, c.Rails, 1)
		require.NotEmpty(t, c.RailError)
	}
}

// The reader sends a violation at once, since Ctrl-C would kill the launcher before the reader's last message.
func TestCheckSendsViolationEarly(t *testing.T) {
	testutil.Slow(t)
	host := fakeverbs.New(t).AddHost(fakeverbs.Rails(1)...)
	host.Device(0).TearsWords.Store(1)
	address := nodeAddress(t)
	firstMessage := func(step string) (m doctor.StepMessage) {
		cmd := exec.Command(kvctlBin, doctor.StepCommand, step, address, "--duration=1h")
		cmd.Env = append(os.Environ(), host.Env()...)
		stdin, err := cmd.StdinPipe()
		require.NoError(t, err)
		stdout, err := cmd.StdoutPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())
		limit := time.AfterFunc(time.Minute, func() { _ = cmd.Process.Kill() })
		t.Cleanup(func() {
			_ = stdin.Close()
			_ = cmd.Wait()
			limit.Stop()
		})
		require.NoError(t, json.NewDecoder(stdout).Decode(&m))
		return m
	}
	require.True(t, firstMessage(doctor.StepServe).Listening)
	require.Positive(t, firstMessage(doctor.StepRead).Check.Words.Violations)
}

// The cluster has no authentication, so it would admit the temporary nodes and their clients.
func TestCheckLeavesRunningClusterAlone(t *testing.T) {
	testutil.Slow(t)
	c := newClusterWith(t, tempDir(t), nil, devcluster.Config{Nodes: 1, Args: []string{"--replication=1"}})
	keys := c.listKeys(t, "default")
	out, report := benchHosts(t, []string{nodeAddress(t), c.Endpoints()[0], nodeAddress(t)}, nil)
	require.Equal(t, doctorFoundProblems, out.code, out.text())
	require.Len(t, report.Errors, 1)
	require.Contains(t, report.Errors[0], "choose a free port")
	require.Equal(t, keys, c.listKeys(t, "default"))
	members, err := c.admin(t).Members(t.Context())
	require.NoError(t, err)
	require.Len(t, members, 1)
}

func TestCheckWaitsAsLongAsANode(t *testing.T) {
	require.Equal(t, server.FenceDelay, rdmacheck.RestartDelay)
}
