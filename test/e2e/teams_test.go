//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var teamsTime = flag.Duration("teams.time", 0, "the least time for which the jobs of TestJobsOfTwoTeams save")

// Three jobs of two teams save checkpoints. One meets a conflict, and then loses both holders of a
// file. Its team recovers without an operator, and the other two jobs see no error.
func TestJobsOfTwoTeams(t *testing.T) {
	testutil.Slow(t)
	s, doomed := startFleet(t)
	vision := s.newTeam("vision", "s3://my-bucket/vision")
	speech := s.newTeam("speech", "s3://my-bucket/speech")
	victim := newTrainer(vision, "vision/a", kvd.TransportGRPC)
	others := []*trainer{
		newTrainer(vision, "vision/b", kvd.TransportAuto),
		newTrainer(speech, "speech/a", kvd.TransportAuto),
	}

	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	for _, job := range others {
		running.Go(func() {
			for syncutil.Sleep(ctx, time.Second) {
				if !assert.NoError(t, job.saveAndFlush(t.Context()), job.dir) {
					return
				}
			}
		})
	}
	// phase repeats work for a quarter of the time, and until both other jobs have flushed twice.
	phase := func(work func(context.Context) error) {
		t.Helper()
		end := time.Now().Add(*teamsTime / 4)
		for _, job := range others {
			for goal := job.flushes.Load() + 2; job.flushes.Load() < goal || time.Now().Before(end); {
				require.False(t, t.Failed())
				require.NoError(t, work(ctx))
				time.Sleep(time.Second)
			}
		}
	}
	flush := "kvctl flush " + victim.url()

	phase(victim.saveAndFlush)

	victim.causeConflict()
	conflict := vision.fail(flush)
	// The file to lose has the key of the conflict. The parts of any other would be sent to the
	// bucket at once, and its upload could then complete without the holders.
	testutil.Eventually(t, "a dirty file on the cache nodes", func() bool {
		before := copiesOf(t, doomed[0])
		_, err := victim.Put(ctx, []byte("config"), contentsOf("config", fileSize))
		require.NoError(t, err)
		return slices.ContainsFunc(copiesOf(t, doomed[0]), func(path string) bool { return !slices.Contains(before, path) })
	})
	phase(victim.save)

	for _, n := range doomed {
		require.NoError(t, n.Kill())
		require.NoError(t, os.RemoveAll(n.DataDir))
	}
	s.awaitReason(health.ValueLost)
	phase(func(ctx context.Context) error {
		require.ErrorIs(t, victim.save(ctx), kvd.ErrValueLost)
		return nil
	})

	vision.follow(conflict, `kvctl resolve \S+ --overwrite`)
	vision.run(s.find(vision.fail(flush), `kvctl resolve \S+ --rollback`) + " --yes")
	require.ErrorIs(t, victim.save(ctx), kvd.ErrFenced)
	vision.follow(vision.fail(flush), acknowledgeCommand)
	victim.restart()
	phase(victim.saveAndFlush)

	stop()
	running.Wait()
	for _, job := range append(others, victim) {
		job.team.run("kvctl flush " + job.url())
		t.Logf("%s has flushed %d checkpoints", job.dir, job.flushes.Load())
	}
}

var usualLatency = s3test.Faults{Latency: 50 * time.Millisecond}

// startFleet starts three servers and two cache nodes, which are each other's partners. Only the
// servers offer shared memory, so a client that uses it keeps its files off the cache nodes.
func startFleet(t *testing.T) (s *site, cacheNodes []*devcluster.Node) {
	s = newSite(t, devcluster.Config{
		Args:     []string{"--tick=300ms", "--state=s3://my-bucket/state"},
		NodeArgs: map[uint64][]string{1: {"--host=server-1"}, 2: {"--host=server-2"}, 3: {"--host=server-3"}},
	})
	ctx, cancel := withTimeout(startTimeout)
	defer cancel()
	for _, host := range []string{"gpu-1", "gpu-2"} {
		n, err := s.Join(ctx, "--role=cache", "--transports=tcp", "--host="+host)
		require.NoError(t, err)
		cacheNodes = append(cacheNodes, n)
	}
	s.origin.SetFaults(usualLatency)
	return s, cacheNodes
}

func copiesOf(t *testing.T, n *devcluster.Node) []string {
	paths, err := filepath.Glob(filepath.Join(n.DataDir, "pieces/*/*"))
	require.NoError(t, err)
	return paths
}

// A trainer is a job that keeps its latest checkpoint and a log.
type trainer struct {
	*core.Client
	team    user
	dir     string // in the bucket
	step    int    // of the latest complete checkpoint
	flushes atomic.Int64
}

func newTrainer(team user, dir, transport string) *trainer {
	job := &trainer{team: team, dir: dir}
	job.Client = team.openWriter(job.url(), transport)
	return job
}

func (j *trainer) url() string { return "s3://my-bucket/" + j.dir }

func fileOfStep(step int, name string) []byte { return fmt.Appendf(nil, "%06d/%s", step, name) }

func (j *trainer) weights(step int) []byte { return contentsOf(fmt.Sprint(j.dir, step), fileSize) }

func (j *trainer) save(ctx context.Context) error {
	next := j.step + 1
	if _, err := j.Put(ctx, fileOfStep(next, "model.tmp"), j.weights(next)); err != nil {
		return err
	}
	if _, err := j.Rename(ctx, fileOfStep(next, "model.tmp"), fileOfStep(next, "model.pt")); err != nil {
		return err
	}
	if _, err := j.Put(ctx, fileOfStep(next, "done"), nil); err != nil {
		return err
	}
	for _, name := range []string{"done", "model.pt"} {
		if _, err := j.Delete(ctx, fileOfStep(j.step, name)); err != nil && !errors.Is(err, kvd.ErrNotFound) {
			return err
		}
	}
	j.step = next
	_, err := j.Append(ctx, []byte("log"), fmt.Appendln(nil, "step", next))
	return err
}

func (j *trainer) saveAndFlush(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	if err := j.save(ctx); err != nil {
		return err
	}
	if err := j.Flush(ctx, nil, nil); err != nil {
		return err
	}
	j.flushes.Add(1)
	return j.checkBucket()
}

func (j *trainer) checkBucket() error {
	_, complete := j.team.bucket.Get(j.dir + "/" + string(fileOfStep(j.step, "done")))
	model, ok := j.team.bucket.Get(j.dir + "/" + string(fileOfStep(j.step, "model.pt")))
	if !complete || !ok || !bytes.Equal(model.Bytes(), j.weights(j.step)) {
		return fmt.Errorf("the bucket lacks step %d of %s", j.step, j.dir)
	}
	return nil
}

// causeConflict has another program replace a file before the job's conditional write is uploaded.
func (j *trainer) causeConflict() {
	t := j.team.t
	version, err := j.Put(t.Context(), []byte("config"), []byte("first"))
	require.NoError(t, err)
	require.NoError(t, j.Flush(t.Context(), nil, nil))
	// Refusing the upload instead would fail the other jobs' flushes.
	j.team.origin.SetFaults(s3test.Faults{Latency: 2 * time.Second})
	defer j.team.origin.SetFaults(usualLatency)
	_, err = j.Put(t.Context(), []byte("config"), []byte("ours"), core.IfVersion(version))
	require.NoError(t, err)
	j.team.bucket.Put(j.dir+"/config", []byte("theirs"))
}

// restart opens a new client, and resumes from the newest complete checkpoint.
func (j *trainer) restart() {
	t := j.team.t
	require.NoError(t, j.Close())
	j.Client = j.team.openWriter(j.url(), kvd.TransportAuto)
	for item, err := range j.List(t.Context(), nil, core.KeysOnly()) {
		require.NoError(t, err)
		if step, ok := strings.CutSuffix(string(item.Key), "/done"); ok {
			j.step, err = strconv.Atoi(step)
			require.NoError(t, err)
		}
	}
	require.NoError(t, j.checkBucket())
}
