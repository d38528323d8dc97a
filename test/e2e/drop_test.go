//go:build e2e

package e2e

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
)

func TestDropRemovesGrantsOnTheName(t *testing.T) {
	t.Parallel()
	c := newCluster(t, devcluster.Config{Nodes: 1})
	recreate := func(flags ...string) string {
		drop := c.kvctl(t, append([]string{"namespace", "drop", "scratch", "--yes"}, flags...)...)
		require.Zero(t, drop.code, drop.text())
		require.Zero(t, c.kvctl(t, "namespace", "create", "scratch").code)
		return drop.stdout
	}
	require.Zero(t, c.kvctl(t, "namespace", "create", "scratch").code)
	token, id := c.token(t, "team", "scratch:read,write", "default:read,write")

	require.NotContains(t, recreate("--keep-grants"), "removed")
	require.Zero(t, c.as(t, token, "-n", "scratch", "put", "k", "v").code)

	require.Contains(t, recreate(), "removed the grant scratch:read,write of team (ID "+id+")")
	c.as(t, token, "-n", "scratch", "put", "k", "v").failed(t, 6, "scratch")
	require.Zero(t, c.as(t, token, "put", "k", "v").code, "the token keeps its other grant")
}
