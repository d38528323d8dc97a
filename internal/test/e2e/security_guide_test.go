//go:build e2e

package e2e

import (
	"context"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/devcluster"
	"github.com/kvd-io/kvd/internal/ports"
)

// TestSecurityGuide runs every shell block of docs/operating/security.md in one shell. Environment
// variables override only the node's ports and resource settings.
func TestSecurityGuide(t *testing.T) {
	guide, err := os.ReadFile(filepath.Join(moduleRoot, "docs/operating/security.md"))
	require.NoError(t, err)
	script := "trap 'kill $!; wait' EXIT\n"
	for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllSubmatch(guide, -1) {
		script += string(block[1])
	}
	script = strings.ReplaceAll(script, "# denied", "&& exit 1; test $? = 6")
	// Wait for a node started in the background to listen, as a person typing the commands would.
	script = strings.ReplaceAll(script, " &\n",
		" &\nuntil (: </dev/tcp/${KVD_LISTEN/://}); do kill -0 $!; sleep 0.1; done\n")
	addrs, err := ports.TakeAddrs("127.0.0.1", 1)
	require.NoError(t, err)
	dir := tempDir(t)
	r := command{bin: "env", args: []string{"-C", dir, "bash", "-exc", script}, env: []string{
		"PATH=" + filepath.Dir(kvdBin) + ":" + os.Getenv("PATH"), "KVD_LISTEN=" + addrs[0], "KVD_ENDPOINTS=" + addrs[0],
		"KVD_TCP_LISTEN=127.0.0.1:0", "KVD_GOSSIP_LISTEN=off", "KVD_HTTP_LISTEN=off", "KVD_SHARDS=2",
	}}.run(t)
	log, _ := os.ReadFile(filepath.Join(dir, "kvd.log"))
	require.Zero(t, r.code, "%s\n%s", r.text(), log)
	require.Equal(t, 2, strings.Count(r.stdout, "hello"))
	require.Regexp(t, `action=CreateToken principal=root .*result=OK .*trainer`, r.stdout)
	require.Regexp(t, `action=CreateNamespace principal=trainer .*result=PermissionDenied`, r.stdout)
}

// If a port is in use, the error names the flag that changes the port.
func TestPortInUseNamesFlag(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer func() { _ = l.Close() }()
	for _, flag := range []string{"--listen", "--tcp-listen", "--gossip-listen", "--http-listen"} {
		command{bin: kvdBin, args: []string{
			"start", "--data-dir", tempDir(t), "--listen=127.0.0.1:0", "--tcp-listen=127.0.0.1:0",
			"--gossip-listen=off", "--http-listen=off", flag, l.Addr().String(),
		}}.run(t).startFailed(t, 2, flag, l.Addr().String())
	}
}

// A node that has a store and no authentication serves only its own user, unless it has --insecure.
func TestNodeDoesNotLendCredentials(t *testing.T) {
	store := "--store=file://" + tempDir(t)
	for _, flag := range []string{"--listen", "--tcp-listen", "--gossip-listen", "--http-listen"} {
		args := []string{"start", "--data-dir", tempDir(t), store, "--listen=127.0.0.1:0", flag + "=:0"}
		command{bin: kvdBin, args: args}.run(t).startFailed(t, 2, flag+" :0", "--credentials", "--insecure")
	}
	stranger := unprivilegedUser()
	if stranger == nil {
		t.Skip("acting as another user needs root")
	}
	visit := func(args ...string) (call result, pageStatus int) {
		node := newOpenCluster(t, devcluster.Config{Nodes: 1, Args: args}).Node(1)
		call = command{bin: kvctlBin, args: []string{"--endpoints", node.Address, "put", "k", "v"}, user: stranger}.run(t)
		return call, fetchAs(t, stranger.Uid, node.StatusPage())
	}
	call, pageStatus := visit(store)
	require.Equal(t, 6, call.code, call.text())
	require.Contains(t, call.text(), "belongs to another user")
	require.Equal(t, http.StatusForbidden, pageStatus)

	call, pageStatus = visit(store, "--insecure")
	require.Zero(t, call.code, call.text())
	require.Equal(t, http.StatusOK, pageStatus)
}

// fetchAs returns the status of a GET request on a connection that belongs to the given user.
func fetchAs(t *testing.T, user uint32, url string) int {
	dial := func(_ context.Context, network, address string) (net.Conn, error) {
		// A socket gets the file system user ID of its thread, which ends with this goroutine.
		runtime.LockOSThread()
		if err := syscall.Setfsuid(int(user)); err != nil {
			return nil, err
		}
		return net.Dial(network, address)
	}
	browser := http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}
	resp, err := browser.Get(url)
	require.NoError(t, err)
	require.NoError(t, resp.Body.Close())
	return resp.StatusCode
}
