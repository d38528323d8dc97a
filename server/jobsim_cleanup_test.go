package server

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

	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
)

var shortJobs = flag.Int("jobsim.jobs", 300, "the number of jobs in TestJobSimulationFollowsLiveJobs")

// TestJobSimulationFollowsLiveJobs runs many short jobs with a grant each, beside one that never ends and whose
// grant contains theirs. Afterwards, the cluster must be about as large as it was after ten.
func TestJobSimulationFollowsLiveJobs(t *testing.T) {
	testutil.Slow(t)
	withSharedCluster(t, 3, func(t *testing.T, s *sharedCluster) {
		const firstJobs, pause = 10, 200 * time.Millisecond
		team, _ := s.grant("jobs/")
		s.runJob(team, "README", "The team owns the whole directory at first.")
		team.Namespace += "long/"
		long := s.open(team)
		defer long.Close()
		model := strings.Repeat("w", 1<<10)
		var young map[string]int
		for i := 1; i <= *shortJobs; i++ {
			cfg, token := s.grant(fmt.Sprintf("jobs/%d/", i))
			s.runJob(cfg, "model", model)
			require.NoError(t, s.admin.RevokeToken(s.ctx, token))
			time.Sleep(pause)
			require.Less(t, s.nodes[0].cluster.Namespaces.Count(), int(3*testIdleTime/pause))
			if i%firstJobs == 0 {
				s.save(long, "step", fmt.Sprint(i))
			}
			if i == firstJobs {
				young = s.settledSize()
			}
		}
		s.openDuringCollections()
		for name, old := range s.settledSize() {
			t.Logf("%s: %d after %d jobs, and %d after %d", name, young[name], firstJobs, old, *shortJobs)
			assert.LessOrEqual(t, old, young[name]*3/2, name)
		}
		for i := 1; i <= *shortJobs; i++ {
			require.Equal(t, model, string(s.bucket.Contents(fmt.Sprintf("jobs/%d/model", i))))
		}
		require.NoError(t, long.Flush(s.ctx, nil, nil))
		share := s.fillArena()
		t.Logf("a new dataset gets %.0f%% of the arena", 100*share)
		require.GreaterOrEqual(t, share, 0.9)
	})
}

// openDuringCollections restarts a job as soon as a node learns of a step in the collection of its namespace.
func (s *sharedCluster) openDuringCollections() {
	const dir = "jobs/returning/"
	cfg, _ := s.grant(dir)
	saved := "first"
	s.runJob(cfg, "model", saved)
	for _, n := range s.nodes {
		for steps := 1; steps <= 4; steps++ { // two of the release, and two of the collection
			time.Sleep(time.Second)
			s.evictDir(dir)
			id := s.namespace(dir).GetId()
			for range steps {
				before := n.cluster.Namespaces.ByID(id)
				changed := func() bool { return before == nil || n.cluster.Namespaces.ByID(id) != before }
				for began := time.Now(); n.cluster.Meta.Await(s.ctx, changed) != nil; {
					require.Less(s.t, time.Since(began), 5*testIdleTime, "the namespace was not collected")
				}
			}
			c := s.open(cfg)
			s.requireFile(c, "model", saved)
			saved = time.Now().String()
			s.save(c, "model", saved)
			require.NoError(s.t, c.Flush(s.ctx, nil, nil))
			require.NoError(s.t, c.Close())
			require.Equal(s.t, saved, string(s.bucket.Contents(dir+"model")))
		}
	}
	s.evictDir(dir)
}

// settledSize returns what all nodes hold once they have cleaned up.
func (s *sharedCluster) settledSize() map[string]int {
	time.Sleep(2 * time.Minute) // Memory is released after a delay.
	descriptors, err := os.ReadDir("/dev/fd")
	require.NoError(s.t, err)
	size := map[string]int{
		"descriptors":          len(descriptors),
		"goroutines":           runtime.NumGoroutine(),
		"namespaces":           s.nodes[0].cluster.Namespaces.Count(),
		"owned prefixes":       len(s.namespace("jobs/").GetOwnership().GetPrefixes()),
		"external directories": len(s.head("jobs/").External),
	}
	for _, n := range s.nodes {
		families, err := n.metrics.registry.Gather()
		require.NoError(s.t, err)
		for _, family := range families {
			size["metric series"] += len(family.GetMetric())
		}
		for id := range n.cluster.Namespaces.LastID() + 1 {
			if n.store.Arena.Namespace(id) != nil {
				size["namespaces in arenas"]++
			}
			for _, r := range n.store.Replicas.All() {
				size["keys"] += int(r.Usage(id).Keys)
			}
		}
	}
	return size
}

// fillArena caches chunks of an unused namespace on one node. It returns their share of the memory for objects.
func (s *sharedCluster) fillArena() float64 {
	n := s.nodes[0]
	memory := n.store.Arena.OpenNamespace(s.namespaceID())
	chunk := make([]byte, layout.ChunkSize)
	for i := range int64(n.cfg.ArenaBytes / layout.ChunkSize) {
		key := layout.MakeCacheKey(layout.ValueID{}, i)
		memory.OpenLocal().Admit(arena.Item{Key: key[:], Value: chunk, Flags: layout.FlagLocal})
	}
	bytes := 0
	for _, region := range memory.Regions() {
		bytes += len(region.Bytes())
	}
	return float64(bytes) / float64(n.cfg.ArenaBytes-n.store.Arena.StagingBytes())
}
