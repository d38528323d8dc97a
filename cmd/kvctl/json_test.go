package main

import (
	"encoding/json"
	"os"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/servertest"
)

// Scripts have no other interface for administration, so a new command needs a line here.
func TestEveryCommandPrintsJSON(t *testing.T) {
	t.Chdir(t.TempDir())
	require.NoError(t, os.WriteFile("setup.yaml", []byte("namespaces: {}"), 0o600))
	covered := map[string]bool{
		"kvctl lock":   true, // prints only the output of its command
		"kvctl doctor": true, // needs real sockets, so the end-to-end tests decode its output
		"kvctl bench":  true, // measures real time, and has tests of its own
	}
	check := func(sh shell, lines ...string) (stdout string) {
		for _, line := range lines {
			cmd, _, err := newRoot().Find(strings.Fields(line))
			require.NoError(sh.t, err)
			covered[cmd.CommandPath()] = true
			r := sh.try("-o json " + line)
			assert.NoError(sh.t, r.err, line)
			assert.True(sh.t, json.Valid([]byte(r.stdout)), "%s printed %q", line, r.stdout)
			stdout = r.stdout
		}
		return stdout
	}
	withShell(t, func(t *testing.T, sh shell) {
		check(sh, "version", "cert node host", "cert client alice", "cert ca --renew")
		check(sh, "put k v", "get k", "stat k", "ls", "wait k", "dump k out", "load out")
		check(sh, "cp k l", "mv l m", "del m", "add n 1", "backup saved", "restore --dry-run saved")
		check(sh, "status", "cluster health", "cluster verify", "cluster members", "cluster shards")
		check(sh, "cluster rebalance", "cluster transfer 1 1")
		check(sh, "ns create a", "ns set a --default-ttl 1h", "ns ls", "ns rotate-keys a", "ns drop a --yes")
		check(sh, "token generate", "token generate --file root", "grant team/job a:read", "apply setup.yaml")
		var token tokenJSON
		require.NoError(t, json.Unmarshal([]byte(check(sh, "token create t --grant a:read")), &token))
		check(sh, "token ls", "token revoke "+token.ID)
		check(sh, "warm s3://b/data", "tag s3://b/data v1")
		for _, listing := range []string{"jobs s3://b/data", "revisions s3://b/data"} {
			var rows []any
			require.NoError(t, json.Unmarshal([]byte(check(sh, listing)), &rows), listing)
		}
		check(sh, "put s3://b/data/b v", "flush s3://b/data", "diff s3://b/data v1")
		check(sh, "resolve s3://b/data --rollback", "resolve s3://b/data --acknowledge", "evict s3://b")
	})
	servertest.Virtual(t, func(t *testing.T) {
		const nodes = 4 // one more than a shard has replicas
		sh := shell{t: t, endpoint: servertest.Start(t, nodes, 1).Configs[0].Join[0]}
		check(sh, "restore saved", "drain 4 --yes", "drain 4 --undo", "decommission 4 --yes")
	})
	var requireCovered func(*cobra.Command)
	requireCovered = func(cmd *cobra.Command) {
		assert.True(t, cmd.HasSubCommands() || covered[cmd.CommandPath()], cmd.CommandPath())
		for _, sub := range cmd.Commands() {
			if !sub.Hidden {
				requireCovered(sub)
			}
		}
	}
	requireCovered(newRoot())
}
