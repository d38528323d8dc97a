//go:build e2e

package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A running job reads over TCP while each server's packets to its host are dropped in turn.
func TestJobOutlastsBrokenPath(t *testing.T) {
	testutil.Slow(t)
	hosts := newDebianHosts(t, &s3test.Memory{}, "kvd-1", "kvd-2", "kvd-3", "job", "operator")
	servers, job, operator := hosts[:3], hosts[3], hosts[4]
	const exports = "export KVD_ENDPOINTS=kvd-1:7400,kvd-2:7400 KVD_CA=certs/ca.crt KVD_TOKEN_FILE=certs/root.token\n"
	run := func(script string) {
		await(t, script, func() error {
			_, err := operator.try(exports + script)
			return err
		})
	}
	run("kvctl cert node kvd-1 kvd-2 kvd-3; mkdir values")
	for _, h := range servers {
		h.startNode(t, "kvd start --data-dir /var/lib/kvd --credentials certs/node --listen :7400 --advertise $(hostname) "+
			"--join kvd-1,kvd-2,kvd-3 --bootstrap-expect 3 --bootstrap-delay 1ms --shards 6 --memory 512MiB")
	}
	keys, values := cachedContents()
	for i, key := range keys {
		require.NoError(t, os.WriteFile(filepath.Join(operator.dir, "values", string(key)), values[i], 0o600))
	}
	run("kvctl namespace create data")
	run("kvctl -n data load values")

	self, err := os.Executable()
	require.NoError(t, err)
	// Without TESTENV_ISOLATED, the test binary would unset the exported variables.
	reader := exec.Command("env", job.envArgs(exports+readerEnv+"=trainer TESTENV_ISOLATED=1 exec "+self)...)
	reader.Stderr = t.Output()
	requests, err := reader.StdinPipe()
	require.NoError(t, err)
	output, err := reader.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, job.Start(reader))
	t.Cleanup(func() { require.NoError(t, errors.Join(requests.Close(), reader.Wait())) })
	reports := json.NewDecoder(output)
	batch := func() {
		_, err := fmt.Fprintln(requests)
		require.NoError(t, err)
		require.NoError(t, reports.Decode(new(epochReport)), "the reader has failed")
	}
	awaitStatus := func(relayed bool) {
		await(t, fmt.Sprint("status shows a relay: ", relayed), func() error {
			batch()
			status, err := operator.try(exports + "kvctl status || true")
			if err == nil && (strings.Contains(status, "relayed") != relayed || !strings.Contains(status, "trainer")) {
				err = errors.New(status)
			}
			return err
		})
	}

	for _, server := range []debianHost{servers[0], servers[2]} { // an endpoint, and a node that is none
		awaitStatus(false)
		_, err = server.Run("", "ip", "route", "add", "blackhole", job.Addr)
		require.NoError(t, err)
		began := time.Now()
		batch()
		t.Logf("without the path to %s, the first batch took %v", server.name, time.Since(began))
		awaitStatus(true)
		_, err = server.Run("", "ip", "route", "del", "blackhole", job.Addr)
		require.NoError(t, err)
	}
	awaitStatus(false)
}
