//go:build e2e

package e2e

import (
	"context"
	"net"
	"net/http"
	"regexp"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// TestSecurityGuide runs the blocks of docs/operating/security.md against a single node.
func TestSecurityGuide(t *testing.T) {
	block := func(name string) string { return guideBlock(t, "operating/security.md", name) }
	host := newDebianHosts(t, &s3test.Memory{}, "kvd-1")[0]
	const operator = "export KVD_ENDPOINTS=localhost:7400 KVD_CA=certs/ca.crt KVD_TOKEN_FILE=certs/root.token\n"
	const start = "kvd start --data-dir data --advertise localhost --credentials certs/node --store s3://my-bucket"
	run := func(script string) string {
		output, err := host.try(operator + script)
		require.NoError(t, err)
		return output
	}
	awaitSuccess := func(script string) {
		await(t, script, func() error {
			_, err := host.try(operator + script)
			return err
		})
	}
	// denied makes a command succeed only if it exits with kvctl's status for a denial.
	const denied = " && exit 1; test $? = 6"

	run("kvctl cert node localhost")
	kill := host.startNode(t, start+" 2>kvd.log")
	awaitSuccess("kvctl cluster health")
	require.NoError(t, host.follow(operator, block("create")))
	run("kvctl --token-file job.token put s3://my-bucket/proj/runs/note hello")
	put := transcripts(block("denied"))[0]
	require.NoError(t, put.match(run(put.command+denied)))

	run("kvctl --token-file job.token namespace create scratch" + denied)
	audit := run("grep msg=audit kvd.log")
	require.Regexp(t, `action=CreateToken principal=root .*result=OK .*job`, audit)
	require.Regexp(t, `action=CreateNamespace principal=job .*result=PermissionDenied`, audit)

	run("kvctl --token-file job.token put s3://my-bucket/proj/runs/model.pt weights")
	run("kvctl --token-file job.token del s3://my-bucket/proj/runs/model.pt")
	require.NoError(t, host.follow(operator, block("audit")))

	run("cp certs/root.token old.token")
	run(block("replace root token"))
	run(block("renew"))
	kill()
	host.startNode(t, start+" --tls-client-ca certs/node/ca.crt")
	issue, list, _ := strings.Cut(block("client certificate"), "\n")
	run(issue)
	awaitSuccess(list)
	require.Contains(t, run(list), "note")
	run(strings.Replace(list, "job.token", "certs/root.token", 1))
	run(strings.TrimSpace(strings.Replace(list, "job.token", "old.token", 1)) + denied)

	const certificate = "export KVD_CERT=certs/alice/tls.crt KVD_KEY=certs/alice/tls.key\n"
	split := block("split")
	ids := regexp.MustCompile(`\b[0-9a-f]{16}\b`).FindAllString(run(certificate+"kvctl token ls"), -1)
	for i, id := range datesAndIDs.FindAllString(split, -1) {
		split = strings.Replace(split, id, ids[i], 1)
	}
	run(certificate + split)
	run(certificate + "kvctl --token-file a.token put s3://my-bucket/proj/runs/a/note hello")
	run(certificate + "kvctl --token-file a.token get s3://my-bucket/proj/runs/note" + denied)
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

// A node without authentication serves only its own user, unless it has --insecure.
func TestNodeWithoutCredentialsIsPrivate(t *testing.T) {
	t.Run("with a store", func(t *testing.T) { testPrivateNode(t, "--store=file://"+tempDir(t)) })
	t.Run("without a store", func(t *testing.T) { testPrivateNode(t) })
}

func testPrivateNode(t *testing.T, flags ...string) {
	for _, flag := range []string{"--listen", "--tcp-listen", "--gossip-listen", "--http-listen"} {
		args := []string{"start", "--data-dir", tempDir(t), "--listen=127.0.0.1:0", flag + "=:0"}
		args = append(args, flags...)
		command{bin: kvdBin, args: args}.run(t).startFailed(t, 2, flag+" :0", "--credentials", "--insecure")
	}
	stranger := unprivilegedUser()
	if stranger == nil {
		t.Skip("acting as another user needs root")
	}
	visit := func(args ...string) (call result, pageStatus int) {
		node := newOpenCluster(t, devcluster.Config{Nodes: 1, Args: append(args, flags...)}).Node(1)
		call = command{bin: kvctlBin, args: []string{"--endpoints", node.Address, "put", "k", "v"}, user: stranger}.run(t)
		return call, fetchAs(t, stranger.Uid, node.StatusPage())
	}
	call, pageStatus := visit()
	require.Equal(t, 6, call.code, call.text())
	require.Contains(t, call.text(), "belongs to another user")
	require.Equal(t, http.StatusForbidden, pageStatus)

	call, pageStatus = visit("--insecure")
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
