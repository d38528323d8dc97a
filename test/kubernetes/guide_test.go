//go:build kubernetes

package kubernetes

import (
	"bytes"
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// small makes the guide's helm commands ask for little.
const small = `helm() { command helm "$@" -f testdata/small.yaml; }` + "\n"

// A story is the state that the steps of TestGuide share.
type story struct {
	shell
	bucket   *bucket
	trainers []string // the pods of the guide's job
}

// TestGuide follows the guide. Its job runs through all steps up to "job ends", and must see no error.
func TestGuide(t *testing.T) {
	s := &story{shell: newShell(t), bucket: startBucket(t)}
	for _, step := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"install", s.install},
		{"job starts", s.startJob},
		{"examples", s.runExamples},
		{"refusals", s.refusePods},
		{"csi-sanity", s.runSanity},
		{"plugin is killed", s.killPlugin},
		{"mounter is killed", s.killMounter},
		{"upgrade", s.upgrade},
		{"drain", s.drain},
		{"killed writer", s.killWriter},
		{"job ends", s.endJob},
		{"hung mount", s.deleteWithHungMount},
		{"revocation", s.revoke},
	} {
		if !t.Run(step.name, step.run) {
			s.logState(t)
			return
		}
	}
}

func (s *story) install(t *testing.T) {
	for i := range samples {
		name := fmt.Sprintf("%02d", i)
		require.NoError(t, s.bucket.Put(t.Context(), "imagenet/train/"+name, contents(name, sampleBytes)))
	}
	s.write(t, "aws.env", s.bucket.env)
	s.write(t, "values.yaml", guide(t, "values"))
	for _, transcript := range strings.Split(guide(t, "namespace"), "$ ")[1:] {
		command, output, _ := strings.Cut(transcript, "\n")
		require.Contains(t, s.run(t, command), strings.TrimSpace(output))
	}
	s.run(t, small+guide(t, "install"))

	s.await(t, "kvctl cluster health", "healthy: 6 of 6 nodes")
	members := s.run(t, "kvctl -o json cluster members")
	for _, zone := range []string{"zone1", "zone2", "zone3"} {
		require.Equal(t, 2, strings.Count(members, `"`+zone+`"`), "each zone has a server and a cache node:\n%s", members)
	}
}

func (s *story) startJob(t *testing.T) {
	s.run(t, guide(t, "tag"))
	// The job must not see what is added after the tag.
	require.NoError(t, s.bucket.Put(t.Context(), "imagenet/train/late", nil))

	s.run(t, "kubectl cordon host3")
	s.run(t, guide(t, "job"))
	s.await(t, "kubectl -n team get pods --field-selector status.phase=Running -o name | wc -l", "2")
	s.run(t, "kubectl uncordon host3")
	s.trainers = strings.Fields(s.run(t, "kubectl -n team get pods -o name"))
	s.awaitProgress(t)
}

// saved returns the checkpoints that a pod has reported. It fails if the pod has.
func (s *story) saved(t *testing.T, pod string) (keys []string) {
	t.Helper()
	log := s.run(t, "kubectl -n team logs "+pod)
	require.NotContains(t, log, "Traceback", pod)
	for _, match := range regexp.MustCompile(`(?m)^saved (.*)$`).FindAllStringSubmatch(log, -1) {
		keys = append(keys, match[1])
	}
	return keys
}

// awaitProgress waits until each pod of the job has begun and finished another step.
func (s *story) awaitProgress(t *testing.T) {
	t.Helper()
	for _, pod := range s.trainers {
		want := len(s.saved(t, pod)) + 2
		s.await(t, fmt.Sprintf(`kubectl -n team logs %s >log
			grep -q Traceback log || [ "$(grep -c ^saved log)" -ge %d ]`, pod, want), "")
		require.GreaterOrEqual(t, len(s.saved(t, pod)), want)
	}
}

// inTrainers runs a command in each pod of the job.
func (s *story) inTrainers(t *testing.T, command string) {
	for _, pod := range s.trainers {
		s.run(t, "kubectl -n team exec "+pod+" -- "+command)
	}
}

// awaitSuccess waits for a pod to end, and returns its log.
func (s *story) awaitSuccess(t *testing.T, pod string) string {
	t.Helper()
	phase := "kubectl -n team get " + pod + " -o jsonpath={.status.phase}"
	s.await(t, phase+" | grep -E 'Succeeded|Failed'", "")
	log := s.run(t, "kubectl -n team logs -c trainer "+pod)
	require.Equal(t, "Succeeded", s.run(t, phase), log)
	return log
}

func (s *story) runExamples(t *testing.T) {
	for _, name := range []string{"claim.yaml", "python.yaml", "s3.yaml"} {
		s.applyExample(t, name)
	}
	require.Len(t, strings.Fields(s.awaitSuccess(t, "pod/claim")), samples)
	require.Contains(t, s.awaitSuccess(t, "pod/python"), "transport='shm'")
	require.Contains(t, s.awaitSuccess(t, "pod/s3"), "train/00")
	s.run(t, "kubectl -n team delete pod claim python s3")
}

const events = "kubectl -n team get events --field-selector reason=FailedMount"

// refusePods tries volumes that other pods on the same hosts have mounted.
func (s *story) refusePods(t *testing.T) {
	s.applyExample(t, "job.yaml", "name: train\n", "name: stranger\n", "Name: trainer", "Name: default")
	s.applyExample(t, "job.yaml", "name: train\n", "name: typo\n", "revision:", "revison:")
	s.applyExample(t, "python.yaml", "Name: trainer", "Name: default")
	s.await(t, events, "kvctl grant team/default imagenet:read")
	s.await(t, events, "revison")
	phases := s.run(t, "kubectl -n team get pods -l job-name=stranger -o jsonpath={..phase}")
	require.Equal(t, "Pending Pending", phases)

	// The socket of a node is no way around the grants.
	s.await(t, "kubectl -n team get pod python -o jsonpath={.status.phase}", "Failed")
	require.Contains(t, s.run(t, "kubectl -n team logs python"), "DeniedError")

	// Nor can the user who owns the sockets replace one, although subPath makes a writable bind mount.
	s.applyExample(t, "python.yaml", "name: python\n", "name: intruder\n", "runAsUser: 1000", "runAsUser: 7400",
		"/run/kvd }", "/run/kvd, subPath: shm }", "import kvd", `open("/run/kvd/forged.sock", "w")`)
	s.await(t, "kubectl -n team get pod intruder -o jsonpath={.status.phase}", "Failed")
	require.Contains(t, s.run(t, "kubectl -n team logs intruder"), "Read-only file system")
	s.run(t, "kubectl -n team delete job/stranger job/typo pod/python pod/intruder --cascade=foreground")
}

// runSanity skips the cases that create volumes, which a driver without a controller cannot.
func (s *story) runSanity(t *testing.T) {
	socket := onHost("host1", "/var/lib/kubelet/plugins/csi.kvd.io/csi.sock")
	out := s.run(t, "csi-sanity --csi.endpoint unix://"+socket+" --csi.mountdir $PWD/mount --csi.stagingdir $PWD/staging "+
		"--ginkgo.no-color --ginkgo.skip 'Controller|should remove target path'")
	require.Regexp(t, `SUCCESS! -- \d\d Passed`, out)
}

// awaitRestart waits until a component's container has been restarted on all hosts, and is ready.
func (s *story) awaitRestart(t *testing.T, component string) {
	s.await(t, "kubectl -n kvd get pods -l app.kubernetes.io/component="+component+
		" -o 'jsonpath={..restartCount} {..ready}'", "1 1 1 true true true")
}

func (s *story) killPlugin(t *testing.T) {
	signal(t, syscall.SIGKILL, "kvd-csi", "plugin")
	s.awaitRestart(t, "plugin")
	s.awaitProgress(t)
}

// killMounter picks a moment between two checkpoints, because a file that is being written would fail. The
// job keeps reading, and goes on to save before the mounter is back.
func (s *story) killMounter(t *testing.T) {
	s.inTrainers(t, "touch /tmp/pause")
	for _, pod := range s.trainers {
		s.await(t, "kubectl -n team logs --tail 1 "+pod, "paused")
	}
	signal(t, syscall.SIGSTOP, "kvd", "mount")
	s.inTrainers(t, "rm /tmp/pause")
	signal(t, syscall.SIGKILL, "kvd-csi", "mounter")
	s.awaitRestart(t, "mounter")
	s.awaitProgress(t)
}

func (s *story) upgrade(t *testing.T) {
	const secrets = "kubectl -n kvd get secret kvd-tls kvd-root -o jsonpath={..data}"
	before := s.run(t, secrets)
	s.run(t, "sed -i s/kvd:v1/kvd:v2/ values.yaml")
	s.run(t, small+guide(t, "upgrade"))
	images := s.run(t, "kubectl -n kvd get pods -l 'app.kubernetes.io/component!=setup' -o jsonpath={..spec..image}")
	require.NotContains(t, images, ":v1")
	require.Equal(t, before, s.run(t, secrets))
	s.awaitProgress(t)
	s.await(t, "kvctl cluster health", "healthy: 6 of 6 nodes")
}

// drain takes host3 away while a job saves on it and the bucket takes no checkpoints.
func (s *story) drain(t *testing.T) {
	s.bucket.refusesRuns.Store(true)
	s.applyExample(t, "job.yaml", "name: train\n", "name: evicted\n", "completions: 2", "completions: 1",
		"parallelism: 2", "backoffLimit: 0",
		"restartPolicy:", "nodeSelector: {kubernetes.io/hostname: host3}\n      restartPolicy:")
	pieces := onHost("host3", "/mnt/nvme?/*/writes")
	s.await(t, "kubectl -n team logs job/evicted", "saved evicted-0/3")
	s.await(t, "find "+pieces+" -type f -size +1000k", "pieces")

	cacheNode := s.run(t,
		"kubectl -n kvd get pods -o name -l app.kubernetes.io/component=cache --field-selector spec.nodeName=host3")
	s.run(t, "kubectl -n kvd logs -f -c kvd "+cacheNode+" >cache.log 2>&1 &\n"+guide(t, "drain")+"wait")
	log := s.run(t, "cat cache.log")
	require.Contains(t, log, `"msg":"stopped"`)
	require.NotContains(t, log, "not uploaded", "the node must have moved its pieces")
	s.run(t, "rm -r "+pieces)
	s.awaitProgress(t)

	s.bucket.refusesRuns.Store(false)
	s.run(t, "kubectl -n kvd exec svc/kvd-cache -c kvd -- kvctl -n runs flush")
	s.requireCheckpoint(t, "evicted-0/last")

	s.run(t, "kubectl taint node host3 kvd.io/retired- && kubectl uncordon host3")
	s.await(t, "kvctl cluster health", "healthy: 6 of 6 nodes")
}

func (s *story) requireCheckpoint(t *testing.T, key string) {
	t.Helper()
	require.True(t, bytes.Equal(contents(key, checkpointBytes), s.bucket.get(t, "runs/"+key)), "%s is damaged", key)
}

func (s *story) killWriter(t *testing.T) {
	s.write(t, "script", `echo old >/runs/file
		sh -c 'exec 3>/runs/file; echo partial >&3; kill -KILL $$' 2>/dev/null || true`)
	s.run(t, "kubectl -n team exec -i "+s.trainers[0]+" -- sh -e <script")
	require.Equal(t, "old", s.run(t, "kvctl -n runs get file"))
}

func (s *story) endJob(t *testing.T) {
	s.inTrainers(t, "touch /tmp/stop")
	for _, pod := range s.trainers {
		s.awaitSuccess(t, pod)
	}
	s.run(t, "kvctl -n runs flush")
	for _, pod := range s.trainers {
		keys := s.saved(t, pod)
		require.Equal(t, "last", filepath.Base(keys[len(keys)-1]))
		for _, key := range keys {
			s.requireCheckpoint(t, key)
		}
		t.Logf("%s saved %d checkpoints", pod, len(keys))
	}
	s.run(t, "kubectl -n team delete jobs --all --cascade=foreground")
}

// deleteWithHungMount deletes pods that are waiting for mounts that do not answer.
func (s *story) deleteWithHungMount(t *testing.T) {
	s.applyExample(t, "job.yaml", "name: train\n", "name: hung\n", "Seconds: 120", "Seconds: 5")
	s.await(t, "kubectl -n team logs -l job-name=hung | grep -c 'saved hung-./0'", "2")
	signal(t, syscall.SIGSTOP, "kvd", "mount")
	s.run(t, "kubectl -n team delete job hung --cascade=foreground --timeout 5m")
}

func (s *story) revoke(t *testing.T) {
	s.run(t, `sed -i 's/"imagenet:read", //' values.yaml`+"\n"+small+guide(t, "upgrade"))
	s.applyExample(t, "claim.yaml")
	s.await(t, events, "kvctl grant team/trainer imagenet:read")
}
