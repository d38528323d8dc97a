//go:build e2e && upgrade

package e2e

import (
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const trainingSamples = 64

// A trainingJob is a process that runs testdata/train_and_save.py.
type trainingJob struct {
	runDir         string // where the checkpoints end up
	stdout, stderr string // the names of files
	stdin          io.Closer
	done           chan struct{}
	err            error // valid once done is closed
}

// startTrainingJob starts a job that imports kvd from packages. bucket is a directory that c has as a store.
func startTrainingJob(t *testing.T, c *cluster, packages, bucket string) *trainingJob {
	dataDir := filepath.Join(bucket, "data")
	require.NoError(t, os.Mkdir(dataDir, 0o755))
	for i := range trainingSamples {
		key := strconv.Itoa(i)
		require.NoError(t, os.WriteFile(filepath.Join(dataDir, key), []byte(strings.Repeat(key, 1000)), 0o644))
	}
	j := &trainingJob{
		runDir: filepath.Join(bucket, "run"),
		stdout: filepath.Join(c.dir, "job.out"),
		stderr: filepath.Join(c.dir, "job.err"),
		done:   make(chan struct{}),
	}
	create := func(name string) *os.File {
		f, err := os.Create(name)
		require.NoError(t, err)
		t.Cleanup(func() { _ = f.Close() })
		return f
	}
	dataURL, runURL := "file://"+dataDir, "file://"+j.runDir
	tokenFile, _ := c.token(t, "training", dataURL+":read", runURL+":read,write")
	cmd := exec.CommandContext(t.Context(), *pythonFlag, "testdata/train_and_save.py",
		dataURL, runURL, strconv.Itoa(trainingSamples))
	cmd.Env = append(os.Environ(), "PYTHONPATH="+packages, "KVD_ENDPOINTS="+strings.Join(c.Endpoints(), ","))
	cmd.Env = append(cmd.Env, c.creds.Env(readFile(t, tokenFile))...)
	cmd.Stdout = create(j.stdout)
	cmd.Stderr = create(j.stderr)
	stdin, err := cmd.StdinPipe()
	require.NoError(t, err)
	j.stdin = stdin
	require.NoError(t, cmd.Start())
	go func() {
		defer close(j.done)
		j.err = cmd.Wait()
	}()
	t.Cleanup(func() {
		<-j.done
		t.Logf("the job saved %d checkpoints, and logged:\n%s", j.saves(t), read(t, j.stderr))
	})
	return j
}

func (j *trainingJob) saves(t *testing.T) int { return strings.Count(read(t, j.stdout), "\n") }

func (j *trainingJob) ended() bool {
	select {
	case <-j.done:
		return true
	default:
		return false
	}
}

// awaitProgress waits for an epoch that begins after the call, and for its checkpoint.
func (j *trainingJob) awaitProgress(t *testing.T) {
	t.Helper()
	want := j.saves(t) + 2
	require.Eventually(t, func() bool { return j.saves(t) >= want || j.ended() }, startTimeout, pollInterval)
	require.False(t, j.ended(), "the job has ended")
}

// finish ends the job, and checks that the bucket has all that it has saved.
func (j *trainingJob) finish(t *testing.T) {
	require.NoError(t, j.stdin.Close())
	require.Eventually(t, j.ended, waitTimeout, pollInterval)
	require.NoError(t, j.err)
	var latest string
	for line := range strings.Lines(read(t, j.stdout)) {
		name, want, _ := strings.Cut(strings.TrimSpace(line), " ")
		checkpoint := read(t, filepath.Join(j.runDir, name))
		require.Equal(t, want, fmt.Sprintf("%x", sha256.Sum256([]byte(checkpoint))), name)
		latest = name
	}
	require.Equal(t, latest, read(t, filepath.Join(j.runDir, "latest")))
}
