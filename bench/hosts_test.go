package main

import (
	"bytes"
	"encoding/json"
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/netns"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// Without a cache, the bytes on each link are known.
func TestHostsCountsBytesOnEachLink(t *testing.T) {
	testutil.Slow(t)
	network, err := netns.New()
	if err != nil {
		t.Skipf("no network namespaces: %v", err)
	}
	network.Close()
	var out bytes.Buffer
	dir := t.TempDir()
	cmd := newCommand()
	cmd.SetOut(&out)
	cmd.SetErr(t.Output())
	cmd.SetArgs([]string{
		"hosts", "--systems=s3", "--scenarios=cold-model,cached-model", "--buckets=fast",
		"--hosts=4", "--ranks=2", "--model=4MiB", "--output=json", "--dir=" + dir,
	})
	require.NoError(t, cmd.ExecuteContext(t.Context()))
	var r runReport
	require.NoError(t, json.Unmarshal(out.Bytes(), &r))

	require.Len(t, r.Rows, 2)
	cell := func(column string) any { return r.Rows[0][slices.Index(r.Columns, column)] }
	require.EqualValues(t, 4, cell("requests"))
	require.InDelta(t, 0, cell("MiB between hosts"), 0.1)
	require.InEpsilon(t, 16, cell("MiB of the bucket"), 0.25)
	require.Len(t, r.Links[0].Hosts, 4)
	for _, link := range r.Links[0].Hosts {
		require.InEpsilon(t, 4*mib, link.Received, 0.25)
	}
	require.Equal(t, r.Links[0].Hosts, r.Links[1].Hosts, "the same work is measured once")
	left, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Empty(t, left)
}
