package hosts

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/netns"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestMain(m *testing.M) {
	harness.ServeIfWorker()
	goleak.VerifyTestMain(m)
}

// Without a cache, the traffic is known: each host downloads the model once.
func TestTrafficOfDirectS3(t *testing.T) {
	const modelMiB = 4
	testutil.Slow(t)
	network, err := netns.New()
	if err != nil {
		t.Skipf("no network namespaces: %v", err)
	}
	network.Close()
	file := filepath.Join(t.TempDir(), "report.json")
	cmd := Command()
	cmd.SetOut(t.Output())
	cmd.SetErr(t.Output())
	cmd.SetArgs([]string{
		"--systems=s3", "--scenarios=cold-model,warm-model", "--topologies=fast", "--ranks=2",
		fmt.Sprintf("--model=%dMiB", modelMiB), "--json", file, "--dir", t.TempDir(),
	})
	require.NoError(t, cmd.ExecuteContext(t.Context()))
	encoded, err := os.ReadFile(file)
	require.NoError(t, err)
	var report harness.Report
	require.NoError(t, json.Unmarshal(encoded, &report))

	require.Len(t, report.Results, 2)
	cold, warm := report.Results[0], report.Results[1]
	require.EqualValues(t, minHosts, cold.Details["requests to the bucket"])
	require.InDelta(t, 0, cold.Details["MiB between hosts"], 0.1)
	require.InEpsilon(t, minHosts*modelMiB, cold.Details["MiB of the bucket"], 0.25, "allowing for retransmissions")
	require.Equal(t, cold.Rounds, warm.Rounds, "the same work is measured once")
}
