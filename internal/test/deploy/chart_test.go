//go:build deploy

package deploy

import (
	"crypto/rand"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const chart = repo + "/deploy/helm/kvd"

func TestChartRejectsBadValues(t *testing.T) {
	const valid = "--set=image=kvd,insecure=true"
	run(t, "helm", "lint", "--strict", chart, "-f", "testdata/values.yaml",
		"--set=podMonitor.enabled=true,podMonitor.labels.a=b")
	for values, setting := range map[string]string{
		"image=":                             "image",
		"insecure=false":                     "credentialsSecret",
		"credentialsSecret=x":                "insecure",
		"replicas=0":                         "replicas",
		"replicas=2":                         "replicas",
		"replicaCount=5":                     "replicaCount",
		"memory=256Mi":                       "memory",
		"memory=8m":                          "memory",
		"storage.size=100Mi":                 "storage.size",
		"rdma.resource=hca":                  "resource",
		"shm.uids={65534}":                   "shm.uids",
		"shm.hostPath=/run/a":                "shm.uids",
		"stores.A=s3://b":                    "stores",
		`stores.a=s3://b/x\,y`:               "stores",
		"cpu=1.2.3":                          "cpu",
		"shm.uids={1},shm.hostPath=/usr/bin": "hostPath",
		"stores.a=bucket":                    "stores",
		"stores.a=file:///a":                 "extraVolumes",
		"extraArgs={--join=a}":               "extraArgs",

		"stores.a=file:///a,extraVolumeMounts[0].mountPath=/ab":     "extraVolumes",
		"hostNetwork=true,antiAffinity=preferred":                   "antiAffinity",
		"shm.uids={1},shm.hostPath=/run/" + strings.Repeat("a", 80): "shm.hostPath",
	} {
		_, err := try("helm", "template", "kvd", chart, valid, "--set", values)
		assert.ErrorContains(t, err, setting, values)
	}
	for _, name := range []string{"my.kvd", "1kvd", strings.Repeat("a", 53)} {
		_, err := try("helm", "template", name, chart, valid)
		assert.ErrorContains(t, err, "release name", name)
	}
}

func TestChartMaintenance(t *testing.T) {
	out := run(t, "helm", "template", "kvd", chart, "--set=image=kvd,insecure=true,maintenance=true")
	require.Contains(t, out, "command: [sleep, infinity]")
	require.NotContains(t, out, "args:")
	require.NotContains(t, out, "livenessProbe", "a failing probe would interrupt the recovery")
}

func TestChartOnKubernetes(t *testing.T) {
	startControlPlane(t)
	t.Run("restricted pod security", func(t *testing.T) {
		run(t, "kubectl", "create", "namespace", "strict")
		run(t, "kubectl", "label", "namespace", "strict", "pod-security.kubernetes.io/enforce=restricted")
		run(t, "helm", "install", "-n", "strict", "one", chart,
			"--set=image=kvd,insecure=true,replicas=1,antiAffinity=preferred")
		get[pod](t, "-n", "strict", "pod", "one-0")
	})
	t.Run("RDMA and scaling", func(t *testing.T) {
		run(t, "helm", "install", "big", chart, "-f", "testdata/rdma-values.yaml")
		run(t, "helm", "upgrade", "big", chart, "--reuse-values", "--set=replicas=5")
		first, added := get[pod](t, "pod", "big-0").Spec.Containers[0], get[pod](t, "pod", "big-4").Spec.Containers[0]
		require.Equal(t, first, added, "scaling must not restart the existing pods")
		require.Equal(t, "1", added.Resources.Limits["rdma/hca"])
		require.Subset(t, added.Args, []string{"--require-rdma", "--shm-uids=7400,1000680000"})
	})
	t.Run("pods", testPods)
}

// testPods follows the deployment guide and runs the resulting pods.
func testPods(t *testing.T) {
	k, certs, sample := kubelet{newNetwork(t), t.TempDir()}, t.TempDir(), rand.Text()
	writeFile(t, k.root+"/datasets/sample", sample)
	run(t, "kvctl", "cert", "node", "*.kvd.default.svc.cluster.local", "localhost", "127.0.0.1", "--dir", certs)
	run(t, "kubectl", "create", "secret", "generic", "kvd-credentials", "--from-file", certs+"/node")
	run(t, "helm", "install", "kvd", chart, "-f", "testdata/values.yaml")
	spec := get[pod](t, "pod", "kvd-0").Spec.Containers[0]
	start := func(i int) *container { return k.startPod(get[pod](t, "pod", fmt.Sprint("kvd-", i))) }

	nodes := []*container{start(0)}
	spec.LivenessProbe.await(t, nodes[0])
	require.False(t, spec.ReadinessProbe.passes(nodes[0]), "a node that waits for its peers is not ready")
	nodes = append(nodes, start(1), start(2))
	for _, n := range nodes {
		spec.ReadinessProbe.await(t, n)
	}
	require.Contains(t, run(t, nodes[0].sh("kvd version")...), "built in (libibverbs")
	run(t, nodes[0].sh("kvctl namespace create imagenet --origin datasets; kvctl put durable "+sample)...)
	token := run(t, nodes[0].sh("kvctl token create trainer --grant imagenet:read")...)

	run(t, "kubectl", "create", "secret", "generic", "kvd-trainer",
		"--from-file", certs+"/ca.crt", "--from-literal", "trainer.token="+token)
	run(t, "kubectl", "apply", "-f", repo+"/deploy/helm/training-pod.yaml")
	trainer := get[pod](t, "pod", "trainer")
	require.NoError(t, k.startPod(trainer).process.Wait())
	trainer.Spec.Containers[0].Command = []string{"sleep", "infinity"}
	allowed := k.startPod(trainer)
	trainer.Spec.SecurityContext.RunAsUser++
	requireRead(t, allowed, "-n imagenet sample", sample, "shm")
	requireRead(t, k.startPod(trainer), "-n imagenet sample", sample, "tcp")

	run(t, "kubectl", "apply", "-f", repo+"/deploy/helm/s3-sidecar-pod.yaml")
	sidecar := get[pod](t, "pod", "s3-trainer")
	sidecar.Spec.Containers = sidecar.Spec.InitContainers // the job's image is not available here
	sidecar.Spec.InitContainers = nil
	await(t, k.startPod(sidecar).sh("grep AWS_SECRET_ACCESS_KEY /run/kvd-s3/env")...)

	// In this rolling update, every pod gets a new address and the first one also loses its volume.
	for i := len(nodes) - 1; i >= 0; i-- {
		nodes[i].stop(t)
		if i == 0 {
			require.NoError(t, os.RemoveAll(k.root+"/data-kvd-0"))
		}
		nodes[i] = start(i)
		spec.ReadinessProbe.await(t, nodes[i])
	}
	await(t, nodes[0].sh("kvctl cluster health")...)
	require.Equal(t, sample, run(t, nodes[0].sh("kvctl get durable")...))
	requireRead(t, allowed, "-n imagenet sample", sample, "shm")
}

// requireRead runs kvctl get in container c and checks the value and the transport that it used.
func requireRead(t *testing.T, c *container, args, want, transport string) {
	t.Helper()
	require.Equal(t, want, await(t, c.sh("kvctl get "+args)...))
	explain := "kvctl get -v " + args + " 2>&1 >/dev/null"
	require.Contains(t, run(t, c.sh(explain)...), "node is read over "+transport)
	// kvctl reports the path of a small stored value in one way, and that of chunks in another.
	oneSided := "^served via " + transport + "|^data: .* 0 B over gRPC"
	await(t, c.sh(explain+" | grep -E '"+oneSided+"'")...)
}
