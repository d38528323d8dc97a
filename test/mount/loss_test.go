//go:build e2e

package mount

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	lossServers = 3
	lossSamples = 100
	stateLease  = 3 * time.Second
)

// TestLosingHosts follows docs/operating/failures.md from top to bottom. Throughout, one PyTorch job, one reader of a
// mount and one S3 client verify every sample of a tag. None of them may see a read fail.
func TestLosingHosts(t *testing.T) {
	testutil.Slow(t)
	s := newLossScenario(t)
	s.addCacheNodes(13)
	running := s.startReaders(s.cluster.Endpoints()[:lossServers])
	for _, event := range []struct {
		name   string
		happen func()
	}{
		{"lose 8 of 13 cache nodes", s.loseCacheNodes},
		{"lose one server", s.loseOneServer},
		{"lose a second server", s.loseSecondServer},
		{"lose the last server", s.loseLastServer},
		{"start the servers again", s.restartServers},
		{"lose every disk", s.loseEverything},
		{"pause the cluster while a successor starts", s.replaceWhilePaused},
	} {
		t.Log(event.name)
		event.happen()
		running.awaitEpoch()
	}
	running.finish()
}

func TestGrowingMovesNoReplica(t *testing.T) {
	testutil.Slow(t)
	s := newLossScenario(t)
	running := s.startReaders(s.cluster.Endpoints())
	before := s.configurations()
	s.addCacheNodes(32 - lossServers)
	running.awaitEpoch()
	running.finish()
	require.Equal(t, 32, s.cluster.awaitHealth(t, health.Healthy).Reachable)
	require.Equal(t, before, s.configurations())
}

// A lossScenario has a cluster with a state, a tagged dataset and a namespace for checkpoints.
type lossScenario struct {
	t   *testing.T
	rng *rand.Rand

	samples, saved            *s3test.Memory
	samplesServer, runsServer *s3test.Server
	manifest                  string   // the path of the argument for epochs.py
	nodeArgs                  []string // the same for every cluster

	cluster       *cluster
	servers       []*devcluster.Node
	caches        []*devcluster.Node // those that belong to the cluster, running or not
	dataset, runs *namespace
}

func sampleKey(i int) string { return fmt.Sprintf("train/%03d", i) }

func newLossScenario(t *testing.T) *lossScenario {
	s := &lossScenario{
		t:        t,
		rng:      rand.New(rand.NewPCG(testutil.Seed(t), 0)),
		samples:  &s3test.Memory{},
		saved:    &s3test.Memory{},
		manifest: filepath.Join(tempDir(t), "manifest"),
		nodeArgs: []string{"--arena-size=64MiB", "--state=s3://state/kvd", "--state-lease=" + stateLease.String()},
	}
	s.samplesServer = s.addStore("samples", s.samples)
	s.runsServer = s.addStore("runs", s.saved)
	s.addStore("state", &s3test.Memory{})
	s.writeSamples()

	s.cluster = s.startCluster()
	s.servers = slices.Clone(s.cluster.Nodes())
	s.dataset = s.cluster.namespace(t, admin.NamespaceSpec{Origin: "s3://samples"})
	s.dataset.mustRun(t, "tag", "v1")
	s.runs = s.cluster.namespace(t, admin.NamespaceSpec{Origin: "s3://runs", Writable: true})
	return s
}

func (s *lossScenario) addStore(name string, bucket s3test.Bucket) *s3test.Server {
	server := s3test.Start(map[string]s3test.Bucket{name: bucket})
	s.t.Cleanup(server.Close)
	s.nodeArgs = append(s.nodeArgs, "--store="+server.BucketURL(name))
	return server
}

func (s *lossScenario) writeSamples() {
	s.samples.KeepVersions()
	digests := map[string]string{}
	for i := range lossSamples {
		size := 1 + 100*i
		if i%50 == 0 {
			size += 2 * mib // several chunks
		}
		data := []byte(random(size))
		s.samples.Put(sampleKey(i), data)
		digests[sampleKey(i)] = fmt.Sprintf("%x", sha256.Sum256(data))
	}
	encoded, err := json.Marshal(digests)
	require.NoError(s.t, err)
	writeFile(s.t, s.manifest, string(encoded))
}

func (s *lossScenario) startCluster() *cluster {
	c := ownCluster(s.t, lossServers, s.nodeArgs...)
	s.t.Cleanup(func() {
		for _, n := range c.Nodes() {
			require.NotContains(s.t, readFile(s.t, n.LogFile), "panic", "node %d", n.ID)
			if s.t.Failed() {
				s.t.Logf("end of node %d's log:\n%s", n.ID, n.LogTail(15))
			}
		}
	})
	return c
}

func (s *lossScenario) addCacheNodes(count int) {
	var err error
	s.caches, err = s.cluster.JoinCache(s.t.Context(), count)
	require.NoError(s.t, err)
}

func (s *lossScenario) loseCacheNodes() {
	before := s.configurations()
	s.rng.Shuffle(len(s.caches), func(i, j int) { s.caches[i], s.caches[j] = s.caches[j], s.caches[i] })
	s.kill(s.caches[5:]...)
	s.save(s.runs.Client, "without-cache-nodes")
	s.cluster.awaitHealth(s.t, health.Healthy, health.CacheNodeAway)
	require.Equal(s.t, before, s.configurations())
}

func (s *lossScenario) loseOneServer() {
	s.rng.Shuffle(len(s.servers), func(i, j int) { s.servers[i], s.servers[j] = s.servers[j], s.servers[i] })
	s.kill(s.servers[0])
	s.save(s.runs.Client, "without-a-server")
	s.cluster.awaitHealth(s.t, health.Degraded, health.QuorumAtRisk)
}

func (s *lossScenario) loseSecondServer() {
	s.kill(s.servers[1])
	s.startReaders(s.cluster.Endpoints()[:lossServers]).finish()
	s.cluster.awaitHealth(s.t, health.Unavailable, health.NoQuorum)

	ctx, cancel := context.WithTimeout(s.t.Context(), 2*time.Second)
	defer cancel()
	_, err := s.runs.Get(ctx, []byte("without-a-server"))
	require.Error(s.t, err, "the bucket may lack the newest checkpoint, so it must not answer instead")
	require.NotErrorIs(s.t, err, kvd.ErrNotFound)
}

func (s *lossScenario) loseLastServer() {
	s.kill(s.servers[2])
	s.startReaders(append(s.cluster.Endpoints()[:lossServers], s.caches[0].Address)).finish()
	s.cluster.awaitHealth(s.t, health.Unavailable)
}

func (s *lossScenario) restartServers() {
	s.start(s.servers...)
	s.save(s.runs.Client, "with-the-servers-back")
	s.cluster.awaitHealth(s.t, health.Healthy)
}

func (s *lossScenario) loseEverything() {
	s.strand("lost")
	lists := s.samplesServer.Counts().Lists
	all := slices.Concat(s.servers, s.caches)
	s.kill(all...)
	for _, n := range all {
		require.NoError(s.t, os.RemoveAll(n.DataDir))
	}
	s.runsServer.SetFaults(s3test.Faults{})
	s.samples.Put(sampleKey(lossSamples), []byte("not in the tag"))

	s.start(all...)
	s.startReaders(s.cluster.Endpoints()[:lossServers]).finish()
	require.Equal(s.t, lists, s.samplesServer.Counts().Lists)

	s.cluster.awaitHealth(s.t, health.Degraded, health.PossibleLoss)
	require.NoError(s.t, s.runs.Client.AcknowledgeLoss(s.t.Context()))
	require.Equal(s.t, absent, s.runs.stored("lost"))
	requireSame(s.t, checkpointOf("with-the-servers-back"), s.runs.stored("with-the-servers-back"))
	require.ErrorIs(s.t, s.runs.Flush(s.t.Context(), nil, nil), kvd.ErrFenced)
	s.cluster.awaitHealth(s.t, health.Degraded, health.FencedClients)

	require.NoError(s.t, s.runs.Close())
	cfg := s.cluster.config()
	cfg.Namespace = s.runs.name
	var err error
	s.runs.Client, err = core.Dial(s.t.Context(), cfg)
	require.NoError(s.t, err)
	s.save(s.runs.Client, "in-the-successor")
	require.Equal(s.t, len(all), s.cluster.awaitHealth(s.t, health.Healthy).Reachable)
}

func (s *lossScenario) replaceWhilePaused() {
	s.strand("stranded")
	s.signal(syscall.SIGSTOP)
	s.runsServer.SetFaults(s3test.Faults{})
	// The successor has cached nothing, so it has to read the versions that the bucket has kept.
	s.samples.Put(sampleKey(0), []byte("not in the tag"))
	s.samples.Delete(sampleKey(1))

	successor := s.startCluster()
	cfg := successor.config()
	cfg.Namespace = s.runs.name
	runs, err := core.Dial(s.t.Context(), cfg)
	require.NoError(s.t, err)
	defer func() { _ = runs.Close() }()
	successor.awaitHealth(s.t, health.Degraded, health.PossibleLoss)
	require.NoError(s.t, runs.AcknowledgeLoss(s.t.Context()))
	s.save(runs, "in-the-second-successor")

	// Puts cannot be counted, because each minute the nodes check their access with one that has no effect.
	s.saved.Watch(func(key string) { s.t.Errorf("%s was changed after the cluster was replaced", key) })
	before := s.runsServer.Counts()
	s.signal(syscall.SIGCONT)
	_, err = s.runs.Put(s.t.Context(), []byte("refused"), []byte("x"))
	require.ErrorContains(s.t, err, "was replaced")
	s.cluster.awaitHealth(s.t, health.Unavailable, health.Replaced)
	s.startReaders(successor.Endpoints()).finish()
	after := s.runsServer.Counts()
	require.Equal(s.t, before.Uploads+before.Parts, after.Uploads+after.Parts)
	requireSame(s.t, checkpointOf("stranded"), s.runs.stored("stranded"))
}

func (s *lossScenario) kill(nodes ...*devcluster.Node) {
	for _, n := range nodes {
		require.NoError(s.t, n.Kill())
	}
}

// start runs the command with which each node first started.
func (s *lossScenario) start(nodes ...*devcluster.Node) {
	for _, n := range nodes {
		require.NoError(s.t, n.Start())
	}
	ctx, cancel := context.WithTimeout(s.t.Context(), testutil.WaitTimeout)
	defer cancel()
	for _, n := range nodes {
		require.NoError(s.t, n.AwaitServing(ctx))
	}
}

func (s *lossScenario) signal(signal syscall.Signal) {
	for _, n := range s.cluster.Nodes() {
		require.NoError(s.t, n.Signal(signal))
	}
}

// checkpointOf returns a value that is large enough to be stored in pieces.
func checkpointOf(key string) string { return key + random(3*mib) }

// save writes a checkpoint, and waits until the bucket has it.
func (s *lossScenario) save(runs *core.Client, key string) {
	ctx, cancel := context.WithTimeout(s.t.Context(), testutil.WaitTimeout)
	defer cancel()
	_, err := runs.Put(ctx, []byte(key), []byte(checkpointOf(key)))
	require.NoError(s.t, err)
	require.NoError(s.t, runs.Flush(ctx, nil, nil))
	object, ok := s.saved.Get(key)
	require.True(s.t, ok, key)
	requireSame(s.t, checkpointOf(key), string(object.Bytes()))
}

// strand makes the bucket refuse writes, and then writes a checkpoint.
func (s *lossScenario) strand(key string) {
	s.runsServer.SetFaults(s3test.Faults{ReadOnly: true})
	_, err := s.runs.Put(s.t.Context(), []byte(key), []byte(checkpointOf(key)))
	require.NoError(s.t, err)
	require.Error(s.t, s.runs.Flush(s.t.Context(), nil, nil))
}

// configurations describes every replica by its node, shard and Raft configuration, so any move changes it.
func (s *lossScenario) configurations() (replicas []string) {
	nodes, err := s.cluster.admin(s.t).Shards(s.t.Context())
	require.NoError(s.t, err)
	for _, n := range nodes {
		for _, r := range n.Replicas {
			replicas = append(replicas, fmt.Sprint(n.NodeID, r.GetShard(), r.GetConfigId(), r.GetVoters()))
		}
	}
	require.NotEmpty(s.t, replicas)
	slices.Sort(replicas)
	return replicas
}

// awaitHealth waits for a verdict that has at least the given reasons.
func (c *cluster) awaitHealth(t *testing.T, verdict health.Verdict, codes ...health.Code) health.Report {
	t.Helper()
	operator := c.admin(t)
	// Each report makes requests to every node.
	for deadline := time.Now().Add(testutil.WaitTimeout); ; time.Sleep(500 * time.Millisecond) {
		state, err := operator.Report(t.Context())
		require.NoError(t, err)
		report := health.Check(state, health.DefaultLimits)
		lacks := func(code health.Code) bool {
			return !slices.ContainsFunc(report.Reasons, func(r health.Reason) bool { return r.Code == code })
		}
		if report.Verdict == verdict && !slices.ContainsFunc(codes, lacks) {
			return report
		}
		require.True(t, time.Now().Before(deadline), "want %s with %v, got %+v", verdict, codes, report)
	}
}

// readers are the programs that read the dataset, one for each front end.
type readers struct {
	jobs  []*job
	mount *mounted
}

// startReaders starts new front ends and their programs, with the token of a job, and waits for an epoch.
func (s *lossScenario) startReaders(endpoints []string) readers {
	t, ns := s.t, s.dataset
	list := strings.Join(endpoints, ",")
	// Python reads shared memory, and the others read as they would from other hosts.
	remote := []string{"--endpoints=" + list, "--token-file=" + ns.tokenFile, "--transport=tcp"}
	r := readers{mount: start(t, tempDir(t), nil, ns.name, append(remote, "--revision=v1")...)}
	run := func(env []string, frontEnd, source string) {
		program := []string{python, "testdata/epochs.py", s.manifest, frontEnd, source}
		r.jobs = append(r.jobs, startJob(t, ".", slices.Concat([]string{"env"}, env, program)...))
	}
	run([]string{"KVD_ENDPOINTS=" + list, "KVD_TOKEN=" + readFile(t, ns.tokenFile)}, "torch", ns.name)
	run(nil, "mount", r.mount.dir)
	run(ns.startEndpoint(t, remote...), "s3", ns.name)
	for _, j := range r.jobs {
		j.awaitLines(1)
	}
	return r
}

// awaitEpoch waits until each program has read a whole epoch that began after the call.
func (r readers) awaitEpoch() {
	var targets []int64
	for _, j := range r.jobs {
		targets = append(targets, j.lines.Load()+2)
	}
	for i, j := range r.jobs {
		j.awaitLines(targets[i])
	}
}

// finish lets the programs end their epochs. A PyTorch dataset would hide a failed read, but for its log.
func (r readers) finish() {
	for _, j := range r.jobs {
		j.resume()
	}
	for _, j := range r.jobs {
		j.finish()
		require.NotContains(j.t, j.errors.String(), "waiting up to")
	}
	require.Zero(r.mount.t, r.mount.stop(syscall.SIGTERM))
}

func TestMountStaysFenced(t *testing.T) {
	testutil.Slow(t)
	s := newLossScenario(t)
	s.save(s.runs.Client, "step-1")
	idle := s.runs.mount()
	s.kill(s.servers...)
	for _, n := range s.servers {
		require.NoError(t, os.RemoveAll(n.DataDir))
	}
	s.start(s.servers...)

	requireFenced := func() {
		require.ErrorIs(t, os.WriteFile(idle.path("done"), []byte("x"), 0o644), syscall.EROFS)
		require.ErrorIs(t, os.Remove(idle.path("step-1")), syscall.EROFS)
		requireSame(t, checkpointOf("step-1"), readFile(t, idle.path("step-1")))
	}
	requireFenced()
	idle.awaitLog("with a new client, mount or kvd-s3")
	idle.crash()
	requireFenced()
	require.Equal(t, absent, s.runs.stored("done"))
	writeFile(t, s.runs.mount().path("done"), "x")
}
