package jobsim

import (
	"flag"
	"fmt"
	"os"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var shortJobs = flag.Int("jobsim.jobs", 300, "the number of jobs in TestJobSimulationFollowsLiveJobs")

// TestJobSimulationFollowsLiveJobs runs many short jobs with a grant each, beside one that never ends and uses
// the default namespace around theirs. Afterwards, the cluster must be about as large as it was after ten.
func TestJobSimulationFollowsLiveJobs(t *testing.T) {
	testutil.Slow(t)
	servertest.WithBucket(t, 3, func(t *testing.T, s *servertest.BucketFixture) {
		const firstJobs, pause = 10, 200 * time.Millisecond
		root := s.ClientConfig
		root.Namespace = servertest.BucketURL + "jobs/"
		root.Writable = true
		s.RunJob(root, "README", "The default namespace owns the whole directory at first.")
		root.Namespace += "long/"
		long := s.Open(root)
		defer long.Close()
		model := strings.Repeat("w", 1<<10)
		var young map[string]int
		for i := 1; i <= *shortJobs; i++ {
			cfg, token := s.Grant(fmt.Sprintf("jobs/%d/", i))
			s.RunJob(cfg, "model", model)
			require.NoError(t, s.Admin.RevokeToken(s.Ctx, token))
			time.Sleep(pause)
			require.Less(t, s.Nodes[0].Cluster.Namespaces.Count(), int(3*servertest.IdleTime/pause))
			if i%firstJobs == 0 {
				s.Save(long, "step", fmt.Sprint(i))
			}
			if i == firstJobs {
				young = settledSize(s)
			}
		}
		openDuringCollections(s)
		for name, old := range settledSize(s) {
			t.Logf("%s: %d after %d jobs, and %d after %d", name, young[name], firstJobs, old, *shortJobs)
			assert.LessOrEqual(t, old, young[name]*3/2, name)
		}
		for i := 1; i <= *shortJobs; i++ {
			require.Equal(t, model, string(s.Bucket.Contents(fmt.Sprintf("jobs/%d/model", i))))
		}
		require.NoError(t, long.Flush(s.Ctx, nil, nil))
		share := fillArena(s)
		t.Logf("a new dataset gets %.0f%% of the arena", 100*share)
		require.GreaterOrEqual(t, share, 0.9)
	})
}

// openDuringCollections restarts a job as soon as a node learns of a step in the collection of its namespace.
func openDuringCollections(s *servertest.BucketFixture) {
	const dir = "jobs/returning/"
	cfg, token := s.Grant(dir)
	saved := "first"
	s.RunJob(cfg, "model", saved)
	for _, n := range s.Nodes {
		for steps := 1; steps <= 4; steps++ { // two of the release, and two of the collection
			time.Sleep(time.Second)
			s.EvictDir(dir)
			id := s.Namespace(dir).GetId()
			for range steps {
				before := n.Cluster.Namespaces.ByID(id)
				changed := func() bool { return before == nil || n.Cluster.Namespaces.ByID(id) != before }
				for began := time.Now(); n.Cluster.Meta.Await(s.Ctx, changed) != nil; {
					require.Less(s.T, time.Since(began), 5*servertest.IdleTime, "the namespace was not collected")
				}
			}
			c := s.Open(cfg)
			s.RequireFile(c, "model", saved)
			saved = time.Now().String()
			s.Save(c, "model", saved)
			require.NoError(s.T, c.Flush(s.Ctx, nil, nil))
			require.NoError(s.T, c.Close())
			require.Equal(s.T, saved, string(s.Bucket.Contents(dir+"model")))
		}
	}
	s.EvictDir(dir)
	require.NoError(s.T, s.Admin.RevokeToken(s.Ctx, token))
}

// settledSize returns what all nodes hold once they have cleaned up.
func settledSize(s *servertest.BucketFixture) map[string]int {
	time.Sleep(2 * time.Minute) // Memory is released after a delay.
	descriptors, err := os.ReadDir("/dev/fd")
	require.NoError(s.T, err)
	size := map[string]int{
		"descriptors":          len(descriptors),
		"goroutines":           runtime.NumGoroutine(),
		"namespaces":           s.Nodes[0].Cluster.Namespaces.Count(),
		"released directories": len(s.Namespace("jobs/").GetOwnership().GetReleased()),
		"external directories": len(s.Head("jobs/").External),
	}
	for _, n := range s.Nodes {
		families, err := n.Metrics.Gather()
		require.NoError(s.T, err)
		for _, family := range families {
			size["metric series"] += len(family.GetMetric())
		}
		for id := range n.Cluster.Namespaces.LastID() + 1 {
			if n.Store.Arena.Namespace(id) != nil {
				size["namespaces in arenas"]++
			}
			for _, r := range n.Store.Replicas.All() {
				size["keys"] += int(r.Usage(id).Keys)
			}
		}
	}
	return size
}

// fillArena caches chunks of an unused namespace on one node. It returns their share of the memory for objects.
func fillArena(s *servertest.BucketFixture) float64 {
	n := s.Nodes[0]
	memory := n.Store.Arena.OpenNamespace(s.NamespaceID())
	chunk := make([]byte, layout.ChunkSize)
	for i := range int64(n.Config.ArenaBytes / layout.ChunkSize) {
		key := layout.MakeCacheKey(layout.ValueID{}, i)
		memory.OpenLocal().Admit(arena.Item{Key: key[:], Value: chunk, Flags: layout.FlagLocal})
	}
	bytes := 0
	for _, region := range memory.Regions() {
		bytes += len(region.Bytes())
	}
	return float64(bytes) / float64(n.Config.ArenaBytes-n.Store.Arena.StagingBytes())
}
