//go:build slurm

package slurm

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
)

// awaitRun waits until all ranks of testdata/job.sh have started a run, and checks what they read.
func (j job) awaitRun(run int, checkpoint string) {
	j.t.Helper()
	for rank := range ranks {
		j.awaitFile(fmt.Sprintf("started.%d.%d", run, rank))
		require.Equal(j.t, checkpoint, j.read(fmt.Sprintf("resumed.%d.%d", run, rank)))
	}
}

func (u *user) requireUploaded(checkpoint string) {
	u.t.Helper()
	for rank := range ranks {
		require.Equal(u.t, checkpoint, u.uploaded(fmt.Sprint("rank-", rank)))
	}
}

func TestJob(t *testing.T) {
	u := newUser(t, nobody)
	u.env = append(u.env, "MOUNT=1")
	j := u.submit("gpu[1-3]", "sh", "-ec", `
		cp "$DATASET_DIR/sample" "$CHECKPOINT_DIR/rank-$SLURM_PROCID"
		kvctl -n dataset get sample
		env -u KVD_TOKEN_FILE kvctl -n dataset get sample 2>&1 | grep -q "token is required"`)
	require.Equal(t, "COMPLETED 0:0", j.awaitEnd())
	require.Equal(t, ranks, strings.Count(j.output(), sample))
	require.NotContains(t, j.output(), "error")
	j.requireUploaded(sample)
	require.Empty(t, j.leftovers())
}

func TestRDMASetting(t *testing.T) {
	u := newUser(t, nobody)
	u.env = append(u.env, "RDMA=1")
	// The brackets keep the pattern from matching the command line of grep itself.
	j := u.submit("gpu[1-3]", "sh", "-ec", `grep -qsa 'shm,verb[s],tcp' /proc/[0-9]*/cmdline`)
	require.Equal(t, "COMPLETED 0:0", j.awaitEnd())
}

func TestDrivesAndHostSuffix(t *testing.T) {
	u := newUser(t, nobody)
	u.env = append(u.env, "CACHE_DIR=/run/local,/run/local/second", "HOST_SUFFIX=-ib")
	j := u.submit("gpu[1-3]", "sh", "-ec", `
		head -c 4M /dev/zero >"model.$SLURM_PROCID"
		for i in 1 2 3 4; do kvctl -n checkpoints put "$SLURM_PROCID.$i" --file "model.$SLURM_PROCID"; done
		find /run/local -name '*.piece' >"pieces.$SLURM_PROCID"
		kvctl cluster members >"members.$SLURM_PROCID"`)
	require.Equal(t, "COMPLETED 0:0", j.awaitEnd())
	require.Contains(t, j.read("pieces.0"), "/run/local/kvd-")
	require.Contains(t, j.read("pieces.0"), "/run/local/second/kvd-")
	require.Equal(t, 3, strings.Count(j.read("members.0"), "-ib:7400"))
	require.Empty(t, j.leftovers())
	require.NoDirExists(t, "/run/hosts/gpu1/second/kvd-"+j.id)
}

// One job tags the dataset, and the next saves that tag to a file after the bucket has changed. A
// larger job, with cache nodes, reads the file.
func TestSharedRevision(t *testing.T) {
	u := newUser(t, nobody)
	env := slices.Clip(u.env)
	shared := serve(t, "shared", &s3test.Memory{}).BucketURL("shared")
	u.env = append(env, "CHECKPOINTS=", "STATE="+shared)
	tagger := u.submit("gpu1", "sh", "-ec", "kvctl -n dataset tag v1")
	require.Equal(t, "COMPLETED 0:0", tagger.awaitEnd())

	u.dataset.Put("later", []byte(sample))
	file := filepath.Join(u.dir, "v1.rev")
	saver := u.submit("gpu1", "kvctl", "-n", "dataset", "revisions", "--revision", "v1", "--save", file)
	require.Equal(t, "COMPLETED 0:0", saver.awaitEnd())

	u.env = append(env, "REVISION="+file)
	j := u.submit("gpu[1-5]", "sh", "-ec", `
		kvctl -n dataset ls --revision "$DATASET_REVISION" >"listed.$SLURM_PROCID"
		kvctl -n checkpoints put "rank-$SLURM_PROCID" saved
		kvctl -o json cluster members >"members.$SLURM_PROCID"`)
	require.Equal(t, "COMPLETED 0:0", j.awaitEnd())
	require.Contains(t, j.read("listed.4"), "sample")
	require.NotContains(t, j.read("listed.4"), "later")
	require.Equal(t, 3, strings.Count(j.read("members.0"), `"role": "server"`))
	require.Equal(t, 2, strings.Count(j.read("members.0"), `"role": "cache"`))
	require.Equal(t, "saved", j.uploaded("rank-4"))
	require.Empty(t, j.leftovers())
}

func TestCheckpointsInsideTheDataset(t *testing.T) {
	u := newUser(t, nobody)
	u.env = append(u.env, "CHECKPOINTS=s3://dataset/runs")
	j := u.submit("gpu1", "true")
	require.Equal(t, "FAILED 1:0", j.awaitEnd())
	require.Contains(t, j.output(), "side by side")
}

func TestRequeueKeepsTheRevision(t *testing.T) {
	u := newUser(t, nobody)
	u.env = append(u.env, "CHECKPOINTS=")
	j := u.submit("gpu1", "sh", "-ec", `
		if [ "${SLURM_RESTART_COUNT:-0}" = 0 ]; then
			kvctl -n dataset tag v1
			touch tagged
			exec sleep 600
		fi
		kvctl -n dataset ls --revision v1 >listed
		kvctl -n dataset ls --revision "$DATASET_REVISION" | cmp - listed`)
	j.awaitFile("tagged")
	j.requeue()
	u.dataset.Put("later", []byte(sample))
	j.release("gpu2")
	require.Equal(t, "COMPLETED 0:0", j.awaitEnd())
	require.Contains(t, j.read("listed"), "sample")
	require.NotContains(t, j.read("listed"), "later")
	require.Empty(t, j.leftovers())
}

func TestEndOfJob(t *testing.T) {
	for name, test := range map[string]struct{ command, want string }{
		"warning":    {"scancel --batch --signal=USR1 %s", "FAILED 7:0"},
		"grace time": {"scancel --signal=TERM %s", "COMPLETED 0:0"},
		"cancel":     {"scancel %s", "CANCELLED"},
		"time limit": {"scontrol update job=%s EndTime=now+1", "TIMEOUT"},
	} {
		t.Run(name, func(t *testing.T) {
			j := newUser(t, nobody).submit("gpu[1-3]", "/run/job.sh")
			j.awaitRun(0, "")
			j.admin(strings.Fields(fmt.Sprintf(test.command, j.id))...)
			require.Contains(t, j.awaitEnd(), test.want)
			j.requireUploaded("run 0")
			require.Empty(t, j.leftovers())
		})
	}
}

// preemptDuringOutage requeues a job whose checkpoint then cannot be uploaded within KillWait.
func (j job) preemptDuringOutage() {
	j.origin.SetFaults(paused)
	j.requeue()
}

func TestRequeueOnTheSameHosts(t *testing.T) {
	j := newUser(t, nobody).submit("gpu[1-4]", "/run/job.sh") // the last runs a cache node
	j.awaitRun(0, "")
	j.preemptDuringOutage()
	j.release("gpu[1-4]")
	j.awaitRun(1, "run 0")
	j.requireUploaded("")

	j.origin.SetFaults(s3test.Faults{})
	j.run("touch", "finish.1")
	require.Equal(t, "COMPLETED 0:0", j.awaitEnd())
	j.requireUploaded("run 0")
	require.Empty(t, j.leftovers())
}

func TestRequeueWithOneNewHost(t *testing.T) {
	j := newUser(t, nobody).submit("gpu[2-4]", "/run/job.sh")
	j.awaitRun(0, "")
	j.preemptDuringOutage()
	j.origin.SetFaults(s3test.Faults{})
	j.release("gpu[1-3]")
	j.awaitRun(1, "run 0")
	j.requireUploaded("run 0")

	j.run("touch", "finish.1")
	require.Equal(t, "COMPLETED 0:0", j.awaitEnd())
	require.Equal(t, []string{"gpu4"}, j.leftovers())
}

// The job goes on from the bucket. Back on its first hosts, it must not revive their old checkpoint.
func TestRequeueOnOtherHostsAndBack(t *testing.T) {
	u := newUser(t, nobody)
	for rank := range ranks {
		u.checkpoints.Put(fmt.Sprint("rank-", rank), []byte("earlier"))
	}
	j := u.submit("gpu[1-3]", "/run/job.sh")
	j.awaitRun(0, "earlier")
	j.preemptDuringOutage()
	j.origin.SetFaults(s3test.Faults{})
	j.release("gpu[3-5]")
	j.awaitRun(1, "earlier")
	require.Contains(t, j.output(), "may lack the last checkpoints")

	j.requeue()
	j.requireUploaded("run 1")
	j.release("gpu[1-3]")
	j.awaitRun(2, "run 1")
	j.run("touch", "finish.2")
	require.Equal(t, "COMPLETED 0:0", j.awaitEnd())
	j.requireUploaded("run 1")
	require.Empty(t, j.leftovers())
}

func TestResumeJobThatFailedToUpload(t *testing.T) {
	u := newUser(t, nobody)
	u.env = append(u.env, "FLUSH_WAIT=1s", "KVD_FLUSH_TIMEOUT=1s")
	failed := u.submit("gpu[1-3]", "/run/job.sh")
	failed.awaitRun(0, "")
	u.origin.SetFaults(paused)
	u.run("scancel", "--batch", "--signal=TERM", failed.id)
	require.Equal(t, "FAILED 1:0", failed.awaitEnd())
	require.Contains(t, failed.output(), "RESUME_JOB="+failed.id+" and --nodelist=gpu1,gpu2,gpu3")

	// A run on other hosts that cannot reach the bucket must not give up the data.
	u.origin.SetFaults(s3test.Faults{Failure: s3test.Denied})
	failed.requeue()
	failed.release("gpu[3-5]")
	require.Contains(t, failed.awaitEnd(), "FAILED")
	require.Contains(t, failed.output(), "may lack the last checkpoints")

	u.origin.SetFaults(s3test.Faults{})
	u.env = append(u.env, "FLUSH_WAIT=2m", "RESUME_JOB="+failed.id)
	require.Equal(t, "FAILED 1:0", u.submit("gpu[3-5]", "true").awaitEnd())
	require.Equal(t, "COMPLETED 0:0", u.submit("gpu[1-3]", "true").awaitEnd())
	u.requireUploaded("run 0")
	require.Equal(t, []string{"gpu4", "gpu5"}, failed.leftovers())
}

// TestTrainer runs the Hugging Face Trainer with TensorBoard logging on a mount. The bucket stops
// accepting uploads during the first run, and is down when the second begins.
func TestTrainer(t *testing.T) {
	python := os.Getenv("KVD_TEST_PYTHON")
	require.NotEmpty(t, python, "set KVD_TEST_PYTHON to a Python with transformers, or run make test-slurm")
	u := newUser(t, 0) // other users may be unable to reach that Python
	u.env = append(u.env, "MOUNT=1", "HF_HUB_OFFLINE=1", "OMP_NUM_THREADS=1", "KVD_ORIGIN_REQUEST_LIFETIME=10s")
	j := u.submit("gpu[1-3]", python, "/run/trainer.py", "train")
	j.awaitFile("step-4")
	u.await("the first checkpoint", func() bool { return u.uploaded("run/checkpoint-3/trainer_state.json") != "" })
	u.origin.SetFaults(s3test.Faults{ReadOnly: true})
	u.run("touch", "continue")
	j.awaitFile("step-10")
	j.requeue() // a mount can save only while the bucket answers its lookups

	u.origin.SetFaults(paused)
	j.release("gpu[1-3]")
	u.await("the mount's warning", func() bool {
		return strings.Contains(u.run("sh", "-c", "cat kvd-*-checkpoints.log"), "waiting for a listing")
	})
	require.False(t, u.exists("resumed.1"))
	u.origin.SetFaults(s3test.Faults{ReadOnly: true})
	j.awaitFile("resumed.1")
	u.await("the report", func() bool { return u.read("resumed.1") != "" })
	require.Equal(t, "10", u.read("resumed.1"))
	require.Empty(t, u.uploaded("run/checkpoint-10/trainer_state.json"))
	u.origin.SetFaults(s3test.Faults{})
	require.Equal(t, "COMPLETED 0:0", j.awaitEnd())
	require.Empty(t, j.leftovers())

	var checkpoints []string
	for obj := range u.checkpoints.List("") {
		if rest, ok := strings.CutPrefix(obj.Key, "run/checkpoint-"); ok {
			step, _, _ := strings.Cut(rest, "/")
			checkpoints = append(checkpoints, step)
		}
	}
	require.Equal(t, []string{"12", "15"}, slices.Compact(checkpoints))
	require.Equal(t, "COMPLETED 0:0", u.submit("gpu[3-5]", python, "/run/trainer.py", "verify").awaitEnd())
}
