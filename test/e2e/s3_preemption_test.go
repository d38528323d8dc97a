//go:build e2e && servers

package e2e

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/minio"
)

const (
	// rankEnv holds a jobRank as JSON, and makes the test binary run that instead of the tests.
	rankEnv  = "KVD_E2E_RANK"
	jobHosts = 4
	// rankFileSize is large enough for several batches of chunks.
	rankFileSize = 6 << 20
)

func init() {
	encoded := os.Getenv(rankEnv)
	if encoded == "" {
		return
	}
	var r jobRank
	err := json.Unmarshal([]byte(encoded), &r)
	if err == nil {
		err = r.run()
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	os.Exit(0)
}

// A jobRank is one process of a training job. It resumes from the checkpoint before Step, and
// completes the checkpoint Step when it gets SIGTERM.
type jobRank struct {
	Rank, Step    int
	Endpoints     []string
	CAFile, Token string
}

// rankFiles returns the files that a rank saves before its signal and in its handler.
func rankFiles(step, rank int) (early, late string) {
	return fmt.Sprintf("step-%d/optimizer-%d", step, rank), fmt.Sprintf("step-%d/model-%d", step, rank)
}

func (r jobRank) run() error {
	ctx, cancel := withTimeout(5 * time.Minute)
	defer cancel()
	preempted, stop := signal.NotifyContext(ctx, syscall.SIGTERM)
	defer stop()
	ca, err := os.ReadFile(r.CAFile)
	if err != nil {
		return err
	}
	trust := &tls.Config{RootCAs: x509.NewCertPool()}
	trust.RootCAs.AppendCertsFromPEM(ca)
	runs, err := core.Dial(ctx, core.Config{Config: kvd.Config{
		Endpoints:   r.Endpoints,
		Namespace:   "runs",
		TLS:         trust,
		Token:       r.Token,
		DialTimeout: waitTimeout,
	}})
	if err != nil {
		return err
	}
	defer func() { _ = runs.Close() }()
	if err := r.resume(ctx, runs); err != nil {
		return fmt.Errorf("resume: %w", err)
	}
	early, late := rankFiles(r.Step, r.Rank)
	if _, err := runs.Put(ctx, []byte(early), contentsOf(early, rankFileSize)); err != nil {
		return fmt.Errorf("save %s: %w", early, err)
	}
	fmt.Println("training")

	<-preempted.Done()
	// The ranks take different times to finish their step, so the last finds nothing else dirty.
	time.Sleep(time.Duration(r.Rank) * time.Second)
	if _, err := runs.Put(ctx, []byte(late), contentsOf(late, rankFileSize)); err != nil {
		return fmt.Errorf("save %s: %w", late, err)
	}
	if r.Rank != 0 {
		return nil
	}
	return r.complete(ctx, runs)
}

// resume checks that the previous checkpoint is the latest, and reads another rank's files of it.
func (r jobRank) resume(ctx context.Context, runs *core.Client) error {
	if r.Step == 1 {
		return nil
	}
	latest, err := runs.Get(ctx, []byte("latest"))
	if err != nil {
		return err
	}
	if string(latest.Data) != strconv.Itoa(r.Step-1) {
		return fmt.Errorf("the latest checkpoint is %s, not %d", latest.Data, r.Step-1)
	}
	early, late := rankFiles(r.Step-1, (r.Rank+1)%jobHosts)
	for _, key := range []string{early, late} {
		v, err := runs.Get(ctx, []byte(key))
		if err != nil {
			return err
		}
		if !bytes.Equal(v.Data, contentsOf(key, rankFileSize)) {
			return fmt.Errorf("%s has the wrong contents", key)
		}
	}
	// This fails if the cluster suspects a loss, which an operator would have to acknowledge.
	return runs.Flush(ctx, nil, nil)
}

// complete waits for the files of all ranks, marks the checkpoint as the latest, and deletes the
// previous one.
func (r jobRank) complete(ctx context.Context, runs *core.Client) error {
	for rank := range jobHosts {
		_, late := rankFiles(r.Step, rank)
		_, err := runs.Stat(ctx, []byte(late))
		for errors.Is(err, kvd.ErrNotFound) && syncutil.Sleep(ctx, 100*time.Millisecond) {
			_, err = runs.Stat(ctx, []byte(late))
		}
		if err != nil {
			return fmt.Errorf("wait for %s: %w", late, err)
		}
	}
	if _, err := runs.Put(ctx, []byte("latest"), []byte(strconv.Itoa(r.Step))); err != nil {
		return fmt.Errorf("save latest: %w", err)
	}
	for rank := range jobHosts {
		early, late := rankFiles(r.Step-1, rank)
		for _, key := range []string{early, late} {
			if _, err := runs.Delete(ctx, []byte(key)); err != nil && !errors.Is(err, kvd.ErrNotFound) {
				return fmt.Errorf("delete %s: %w", key, err)
			}
		}
	}
	return nil
}

// startJob starts the ranks of a job, and waits until all have resumed.
func startJob(t *testing.T, job jobRank) (processes []*exec.Cmd) {
	self, err := os.Executable()
	require.NoError(t, err)
	var outputs []*bufio.Reader
	for job.Rank = range jobHosts {
		encoded, err := json.Marshal(job)
		require.NoError(t, err)
		cmd := exec.CommandContext(t.Context(), self)
		cmd.Env = append(os.Environ(), rankEnv+"="+string(encoded))
		cmd.Stderr = t.Output()
		stdout, err := cmd.StdoutPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())
		t.Cleanup(func() { _ = cmd.Wait() })
		processes = append(processes, cmd)
		outputs = append(outputs, bufio.NewReader(stdout))
	}
	for rank, output := range outputs {
		_, err := output.ReadString('\n')
		require.NoError(t, err, "rank %d has failed in step %d", rank, job.Step)
	}
	return processes
}

// A job gets SIGTERM together with the cache nodes of all its hosts, and in every third round with
// the servers too. It saves in its handler, and resumes on new hosts. Nobody flushes before the
// disks are erased, or repairs anything afterwards.
func TestS3CheckpointsSurvivePreemption(t *testing.T) {
	const rounds = 10
	s, err := minio.Start(t.Context(), tempDir(t))
	require.NoError(t, err)
	t.Cleanup(s.Stop)
	require.NoError(t, s.KeepVersions(t.Context()))
	startServers := func() *cluster {
		return newCluster(t, devcluster.Config{
			Env: []string{"AWS_ACCESS_KEY_ID=" + minio.AccessKey, "AWS_SECRET_ACCESS_KEY=" + minio.SecretKey},
			Args: []string{
				fmt.Sprintf("--store=s3://%s?endpoint=%s", minio.Bucket, s.Endpoint),
				"--state=s3://" + minio.Bucket + "/state", "--tick=200ms",
			},
			NodeArgs: map[uint64][]string{1: {"--host=server-1"}, 2: {"--host=server-2"}, 3: {"--host=server-3"}},
		})
	}
	c := startServers()
	succeeded(t, c.kvctl(t, "namespace", "create", "runs", "--origin", "s3://"+minio.Bucket+"/runs", "--writable"))
	// The successors inherit the namespace and the token.
	job := jobRank{CAFile: creds.CAFile(), Token: c.jobToken}

	// The last job shows that the tenth checkpoint can be resumed.
	for job.Step = 1; job.Step <= rounds+1; job.Step++ {
		ctx, cancel := context.WithTimeout(t.Context(), startTimeout+2*stopTimeout)
		defer cancel()
		var preempted []*devcluster.Node
		for host := range jobHosts {
			n, err := c.Join(ctx, "--role=cache", fmt.Sprintf("--host=gpu-%d-%d", job.Step, host))
			require.NoError(t, err)
			preempted = append(preempted, n)
		}
		job.Endpoints = c.Endpoints()[:3]
		processes := startJob(t, job)

		withServers := job.Step%3 == 2
		if withServers {
			preempted = append(preempted, c.Nodes()[:3]...)
		}
		began := time.Now()
		for _, n := range preempted {
			require.NoError(t, n.Signal(syscall.SIGTERM))
		}
		for _, p := range processes {
			require.NoError(t, p.Process.Signal(syscall.SIGTERM))
		}
		for _, n := range preempted {
			require.NoError(t, n.Wait(ctx), "step %d: node %d:\n%s", job.Step, n.ID, n.LogTail(10))
			require.NoError(t, os.RemoveAll(n.DataDir))
		}
		for rank, p := range processes {
			require.NoError(t, p.Wait(), "step %d: rank %d", job.Step, rank)
		}
		t.Logf("step %d: %d nodes stopped in %v", job.Step, len(preempted), time.Since(began).Round(time.Second))
		if withServers && job.Step <= rounds {
			c = startServers()
		}
	}

	// The last round has taken the servers, so the bucket must have exactly its checkpoint.
	want := map[string][]byte{"latest": []byte(strconv.Itoa(rounds + 1))}
	for rank := range jobHosts {
		early, late := rankFiles(rounds+1, rank)
		want[early] = contentsOf(early, rankFileSize)
		want[late] = contentsOf(late, rankFileSize)
	}
	realBucket{minio.Bucket, s.Endpoint, minio.AccessKey, minio.SecretKey}.requireHolds(t, want)
}
