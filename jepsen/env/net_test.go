//go:build e2e

package env

import (
	"fmt"
	"net"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// newTestEnv creates namespaces for three nodes and a client without starting kvd.
func newTestEnv(t *testing.T) *Env {
	if err := CheckNamespaces(); err != nil {
		t.Skipf("no network namespaces: %v", err)
	}
	e, err := New(Config{
		Binary:     "/bin/false",
		Self:       "/bin/false",
		DataDir:    t.TempDir(),
		LogDir:     t.TempDir(),
		Nodes:      3,
		Shards:     1,
		Clients:    []string{"c1"},
		Namespaces: true,
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, e.Close()) })
	require.NoError(t, e.VerifyCuts())
	return e
}

// A namespace lives as long as its thread, whose goroutine TestMain would report.
func TestPartialNetworkIsRemoved(t *testing.T) {
	if err := CheckNamespaces(); err != nil {
		t.Skipf("no network namespaces: %v", err)
	}
	ip, err := exec.LookPath("ip")
	require.NoError(t, err)
	fakeTools(t, "exec "+ip+` "$@"`, "echo no rules here >&2; exit 1")
	_, err = New(Config{
		Binary:     "/bin/false",
		Self:       "/bin/false",
		DataDir:    t.TempDir(),
		LogDir:     t.TempDir(),
		Nodes:      3,
		Shards:     1,
		Namespaces: true,
	})
	require.ErrorContains(t, err, "no rules here")
	require.ErrorContains(t, CheckNamespaces(), "no rules here")
}

// connect opens a TCP connection between two hosts and returns a function that reports which
// directions deliver data. It is independent of Env's own probes.
func connect(t *testing.T, e *Env, from, to string) func() (there, back bool) {
	var l net.Listener
	require.NoError(t, e.hosts[to].thread.Do(func() (err error) {
		l, err = net.Listen("tcp4", e.hosts[to].Addr+":0")
		return err
	}))
	defer func() { require.NoError(t, l.Close()) }()
	var a net.Conn
	require.NoError(t, e.hosts[from].thread.Do(func() (err error) {
		a, err = net.DialTimeout("tcp4", l.Addr().String(), 10*time.Second)
		return err
	}))
	b, err := l.Accept()
	require.NoError(t, err)
	t.Cleanup(func() { _, _ = a.Close(), b.Close() })
	n := 0
	carries := func(w, r net.Conn, wait time.Duration) bool {
		n++
		msg := fmt.Sprintf("message %06d\n", n)
		_, err := w.Write([]byte(msg))
		require.NoError(t, err) // the write only fills the socket buffer
		require.NoError(t, r.SetReadDeadline(time.Now().Add(wait)))
		var got strings.Builder
		buf := make([]byte, 256)
		for !strings.Contains(got.String(), msg) {
			k, err := r.Read(buf)
			if err != nil {
				return false
			}
			got.Write(buf[:k])
		}
		return true
	}
	return func() (bool, bool) {
		// A blocked direction times out. The other delivers data even if its ACKs are dropped.
		return carries(a, b, time.Second), carries(b, a, time.Second)
	}
}

// TestCutCloses checks that Env.Cut blocks exactly one direction of an established connection.
func TestCutCloses(t *testing.T) {
	e := newTestEnv(t)
	between, unaffected := connect(t, e, "n1", "n2"), connect(t, e, "n1", "n3")
	reachable := func(from, to string) { // a busy host can miss a probe
		t.Helper()
		require.Eventually(t, func() bool { return e.Reachable(from, to) }, 10*time.Second, time.Millisecond)
	}
	both := func(f func() (bool, bool)) [2]bool {
		there, back := f()
		return [2]bool{there, back}
	}
	require.Equal(t, [2]bool{true, true}, both(between))

	// Block n1->n2. Data from n2 still arrives, although it is never acknowledged.
	require.NoError(t, e.Cut([]Cut{{"n1", "n2"}}))
	require.NoError(t, e.VerifyCuts())
	require.Equal(t, [2]bool{false, true}, both(between))
	require.Equal(t, [2]bool{true, true}, both(unaffected))
	require.False(t, e.Reachable("n1", "n2"))
	reachable("n2", "n1")
	dropped, err := e.Dropped()
	require.NoError(t, err)
	require.Positive(t, dropped)

	// Each direction is blocked and restored independently of the other.
	require.NoError(t, e.Cut([]Cut{{"n1", "n2"}, {"n2", "n1"}}))
	require.NoError(t, e.VerifyCuts())
	require.False(t, e.Reachable("n1", "n2"))
	require.False(t, e.Reachable("n2", "n1"))
	require.NoError(t, e.Cut([]Cut{{"n2", "n1"}}))
	require.NoError(t, e.VerifyCuts())
	reachable("n1", "n2")
	require.False(t, e.Reachable("n2", "n1"))
	after, err := e.Dropped()
	require.NoError(t, err)
	require.GreaterOrEqual(t, after, dropped, "drops by removed cuts must still be counted")

	require.NoError(t, e.Cut(nil))
	require.NoError(t, e.VerifyCuts())
	reachable("c1", "n1")
}

func TestVerifyCutsDetectsMismatch(t *testing.T) {
	e := newTestEnv(t)
	nft := func(host, rules string) {
		_, err := e.hosts[host].thread.Run(rules, "nft", "-f", "-")
		require.NoError(t, err)
	}
	require.NoError(t, e.Cut([]Cut{{"n1", "n2"}}))
	nft("n2", "flush chain inet "+tableName+" in\n")
	require.ErrorContains(t, e.VerifyCuts(), "n1->n2 is not blocked")
	require.NoError(t, e.Cut(nil))
	require.NoError(t, e.VerifyCuts())

	nft("n3", fmt.Sprintf("add rule inet %s in ip saddr %s drop\n", tableName, e.hosts["c1"].Addr))
	var err error
	require.Eventually(t, func() bool { // a busy host can miss a probe
		err = e.VerifyCuts()
		return err == nil || !strings.Contains(err.Error(), "n3->c1")
	}, time.Minute, time.Millisecond)
	require.ErrorContains(t, err, "c1->n3 is blocked")
	nft("n3", "flush chain inet "+tableName+" in\n")

	require.NoError(t, e.Link("n3", false))
	err = e.VerifyCuts()
	require.ErrorContains(t, err, "n3->n1 is blocked")
	require.ErrorContains(t, err, "n1->n3 is blocked")
	require.NoError(t, e.Link("n3", true))
	require.NoError(t, e.VerifyCuts())
}
