//go:build e2e

package e2e

import (
	"fmt"
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestDoctor checks that every transport of a healthy cluster is probed and shared memory is
// chosen.
func TestDoctor(t *testing.T) {
	testutil.Slow(t)
	c := sharedNodes(t)
	r := doctorReport(t, c.kvctl(t, "-o", "json", "doctor", "--reads", "200"))
	require.Empty(t, findingsIn(r, "cluster"))
	require.Empty(t, findingsIn(r, "node"))
	require.NotEmpty(t, r.Host.Kernel)
	require.NotEmpty(t, r.RDMA.Verdict)
	require.Len(t, r.Cluster.Nodes, 3)
	require.True(t, r.Cluster.TLS)
	for i, n := range r.Cluster.Nodes {
		require.Equal(t, uint64(i+1), n.ID)
		require.True(t, n.SameHost)
		require.Equal(t, "shm", n.Transport)
		shm, tcp, grpc := pathBy(t, n, "shm"), pathBy(t, n, "tcp"), pathBy(t, n, "grpc")
		for _, p := range []doctor.Path{shm, tcp, grpc} {
			require.True(t, p.Usable, "%+v", p)
			require.Positive(t, p.P50)
		}
		require.Equal(t, 200, shm.Reads)
		require.Equal(t, 200, tcp.Reads)
		require.True(t, shm.Confidential)
	}

	text := c.kvctl(t, "doctor")
	for _, words := range []string{"THIS HOST", "RDMA DEVICES", "CLUSTER at", "shm (chosen)", "READ P50"} {
		require.Contains(t, text.stdout, words)
	}
}

// TestOpenCluster checks that every transport works without TLS and tokens, and that doctor reports
// their absence.
func TestOpenCluster(t *testing.T) {
	c := newOpenCluster(t, devcluster.Config{})
	values := fill(t, c.dial(t, nil), "open", 10, 100)
	for _, transport := range []string{"shm", "tcp"} {
		warmUp(t, c.dial(t, overTransport(transport)), values)
	}
	checkValues(t, c.dial(t, overTransport("grpc")), values)
	r := doctorReport(t, c.kvctl(t, "-o", "json", "doctor", "--reads", "10"))
	require.False(t, r.Cluster.TLS)
	require.False(t, r.Cluster.Token)
}

// TestDoctorWithoutCluster checks that doctor reports on the host even if no cluster is reachable.
func TestDoctorWithoutCluster(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, l.Close())
	nowhere := l.Addr().String()

	r := doctorReport(t, kvctl(t, nil, "--endpoints", nowhere, "--timeout", "2s", "-o", "json", "doctor"))
	require.False(t, r.Healthy)
	require.Len(t, findingsIn(r, "cluster"), 1)
	require.Contains(t, findingsIn(r, "cluster")[0].Message, nowhere)
	require.NotEmpty(t, r.Host.Kernel)
	require.NotEmpty(t, r.RDMA.Verdict)

	text := kvctl(t, nil, "--endpoints", nowhere, "--timeout", "2s", "doctor")
	require.Equal(t, doctorFoundProblems, text.code)
	require.Contains(t, text.stdout, "THIS HOST")
	require.Contains(t, text.stdout, "--endpoints")

	local := doctorReport(t, kvctl(t, nil, "--endpoints", nowhere, "-o", "json", "doctor", "--local"))
	require.Nil(t, local.Cluster)
	require.Empty(t, findingsIn(local, "cluster"))

	with := func(env string, args ...string) result {
		return command{bin: kvctlBin, args: args, env: []string{env}}.run(t)
	}
	required := doctorReport(t,
		with("KVD_RDMA_DEVICES=no_such_device", "-o", "json", "doctor", "--local", "--require-rdma"))
	require.False(t, required.Healthy)
	require.NotEmpty(t, findingsIn(required, "devices"))

	kvctl(t, nil, "doctor", "--local", "--reads", "0").failed(t, 2, "--reads")
	kvctl(t, nil, "doctor", "--local", "--arena-size", "much").failed(t, 2, "--arena-size")
	with("KVD_RDMA_GID_INDEX=best", "doctor", "--local").failed(t, 2, "KVD_RDMA_GID_INDEX")
}

// TestDoctorFindings checks that doctor reports a dead node and a user without shared memory
// access.
func TestDoctorFindings(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := newCluster(t, devcluster.Config{})
	for id := range uint64(3) {
		require.Contains(t, c.logOf(t, id+1), "RDMA device", "kvd must log the result of device discovery")
	}
	if user := unprivilegedUser(); user != nil {
		args := []string{"-o", "json", "doctor"}
		r := doctorReport(t, command{bin: kvctlBin, user: user, args: args, env: c.env()}.run(t))
		for _, n := range r.Cluster.Nodes {
			require.Equal(t, "tcp", n.Transport)
			require.False(t, pathBy(t, n, "shm").Usable)
			found := findingsIn(r, fmt.Sprintf("node %d", n.ID))
			require.Len(t, found, 1)
			require.Equal(t, doctor.Problem, found[0].Level)
			require.Contains(t, found[0].Remedy, "--shm-uids")
			require.Contains(t, found[0].Remedy, fmt.Sprint(user.Uid))
		}
	}
	require.NoError(t, c.Node(3).Kill())
	r := doctorReport(t, c.kvctl(t, "-o", "json", "doctor"))
	require.False(t, r.Healthy)
	require.Len(t, findingsIn(r, "node"), 1, "%+v", r.Findings)
	gone := findingsIn(r, "node 3")
	require.Len(t, gone, 1)
	require.Equal(t, doctor.Problem, gone[0].Level)
	require.Contains(t, gone[0].Message, "cannot be reached")
	require.True(t, pathBy(t, r.Cluster.Nodes[0], "shm").Usable)
}

// TestDoctorSecured checks that doctor probes a secured cluster and diagnoses missing credentials.
func TestDoctorSecured(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	s := newCluster(t, devcluster.Config{})
	reads, _ := s.token(t, "reads", "default:read")
	doctor := []string{"-o", "json", "doctor", "--reads", "100"}
	r := doctorReport(t, s.as(t, reads, doctor...))
	require.Empty(t, findingsIn(r, "cluster"))
	require.Empty(t, findingsIn(r, "node"))
	require.True(t, r.Cluster.TLS)
	require.True(t, r.Cluster.Token)
	require.Len(t, r.Cluster.Nodes, 3)
	for _, n := range r.Cluster.Nodes {
		for _, name := range []string{"shm", "tcp", "grpc"} {
			p := pathBy(t, n, name)
			require.True(t, p.Usable, "%+v", p)
			require.True(t, p.Confidential, "%+v", p)
			require.Positive(t, p.P50)
		}
		require.Equal(t, 100, pathBy(t, n, "tcp").Reads)
	}

	for name, tc := range map[string]struct {
		args []string
		what string
		do   string
	}{
		"no token": {args: []string{"--ca", s.creds.CAFile()}, what: "token", do: "--token-file"},
		"no permission": {
			args: []string{"--ca", s.creds.CAFile(), "--token-file", reads, "-n", "elsewhere"},
			what: "elsewhere",
			do:   "--token-file",
		},
		"no TLS": {args: nil, what: "TLS", do: "--ca"},
		"wrong CA": {
			args: []string{"--ca", newCredentials(t).CAFile(), "--token-file", reads},
			what: "unknown authority",
			do:   "--ca",
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := doctorReport(t, s.anonymous(t, append(tc.args, doctor...)...))
			require.False(t, r.Healthy)
			require.NotEmpty(t, r.Host.Kernel, "the host section is missing")
			found := findingsIn(r, "cluster")
			require.Len(t, found, 1)
			require.Contains(t, found[0].Message, tc.what)
			require.Contains(t, found[0].Remedy, tc.do)
		})
	}
}
