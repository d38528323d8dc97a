//go:build kubernetes

package kubernetes

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const template = "helm template kvd deploy/helm/kvd --set image=kvd "

func TestChartRejectsBadValues(t *testing.T) {
	sh := newShell(t)
	for values, setting := range map[string]string{
		"image=":                     "image",
		"servers.replicas=0":         "replicas",
		"servers.replicas=2":         "replicas",
		"replicaCount=5":             "replicaCount",
		"cache.memory=256Mi":         "cache.memory",
		"servers.memory=8m":          "memory",
		"servers.cpu=1.2.3":          "cpu",
		"servers.storage.size=100Mi": "storage.size",
		"cache.drives={nvme0}":       "drives",
		"cache.rdma.resource=hca":    "resource",
		"cache.rdma.network=roce":    "cache.rdma.resource",
		"cache.hugePages=3Mi":        "hugePages",
		"rdma.ipcLock=true":          "cache.rdma.resource",
		"stores.a=s3://b":            "stores",
		`stores[0]=s3://b/x\,y`:      "stores",
		"stores[0]=bucket":           "stores",
		"stores[0]=file:///a":        "extraVolumes",
		"state=a/state":              "state",
		"namespaces.n.origin=a/n":    "namespaces.n.origin",
		"grants.trainer={n:read}":    "trainer",
		"grants.team/trainer={n}":    "grants",
		"extraArgs={--join=a}":       "extraArgs",

		"stores[0]=file:///a,extraVolumeMounts[0].mountPath=/ab": "extraVolumes",
		"hostNetwork=true,servers.antiAffinity=preferred":        "antiAffinity",
		"hostNetwork=true,csi.rdma.network=roce":                 "hostNetwork",
		"credentialsSecret=a,certManager.issuerRef.name=b":       "credentialsSecret",
	} {
		out, err := sh.try(template + "--set '" + values + "'")
		assert.Error(t, err, values)
		assert.Contains(t, out, setting, values)
	}
	for _, name := range []string{"my.kvd", "1kvd", strings.Repeat("a", 53)} {
		out, _ := sh.try("helm template " + name + " deploy/helm/kvd --set image=kvd")
		assert.Contains(t, out, "release name", name)
	}
}

// TestChartOptions covers the settings whose pods this cluster cannot run.
func TestChartOptions(t *testing.T) {
	sh := newShell(t)
	sh.run(t, "helm lint --strict deploy/helm/kvd --set image=kvd,podMonitor.enabled=true,podMonitor.labels.a=b")

	const rdma = template + "-f testdata/rdma-values.yaml "
	sh.run(t, rdma+"| kubectl apply --dry-run=server -f -")
	sh.run(t, "kubectl apply --dry-run=server -f deploy/helm/examples/rdma-job.yaml")
	servers := sh.run(t, rdma+"-s templates/servers.yaml")
	require.Contains(t, servers, "rdma/hca: 1")
	require.Contains(t, servers, "--require-rdma")
	scaled := sh.run(t, rdma+"-s templates/servers.yaml --set servers.replicas=7")
	require.Equal(t, strings.Replace(servers, "replicas: 5", "replicas: 7", 1), scaled, "scaling must restart no pod")

	idle := sh.run(t, template+"-s templates/servers.yaml --set maintenance=true")
	require.NotContains(t, idle, "args:")
	require.NotContains(t, idle, "livenessProbe", "a failing probe would interrupt the recovery")

	sh.run(t, "helm package deploy/helm/kvd --version 1.2.3 --app-version 1.2.3")
	require.Contains(t, sh.run(t, "helm template kvd kvd-1.2.3.tgz"), `image: "ghcr.io/kvd-io/kvd:1.2.3"`)
	sh.run(t, "helm package deploy/helm/kvd --version 1.2.3+gabc --app-version 1.2.3+gabc")
	require.Contains(t, sh.run(t, "helm template kvd kvd-1.2.3+gabc.tgz"), `image: "ghcr.io/kvd-io/kvd:1.2.3_gabc"`)

	managed := sh.run(t, template+"--set certManager.issuerRef.name=ca")
	require.Contains(t, managed, "secretName: kvd-tls")
	require.NotContains(t, managed, "tls.key: ")
}

// Each component gets only the devices, networks and privileges that the values give it.
func TestChartRDMA(t *testing.T) {
	sh := newShell(t)
	const values = template + "--set cache.rdma.resource=rdma/hca,cache.rdma.network=roce,cache.hugePages=32Gi "
	cache := sh.run(t, values+"-s templates/cache.yaml")
	for _, want := range []string{
		"rdma/hca: 1", `"k8s.v1.cni.cncf.io/networks":"roce"`, "hugepages-2Mi: 32Gi", "--memory=40960MiB",
		"--transports=shm,verbs,tcp",
	} {
		require.Contains(t, cache, want)
	}
	require.NotContains(t, cache, "IPC_LOCK")
	require.NotContains(t, cache, "--require-rdma", "the node must start under a low limit on locked memory")

	const privileged = values + "--set rdma.ipcLock=true,rdma.require=true "
	require.Contains(t, sh.run(t, privileged+"-s templates/cache.yaml"), "IPC_LOCK")
	others := sh.run(t, privileged+"-s templates/servers.yaml -s templates/csi.yaml")
	for _, unwanted := range []string{"rdma/hca", "cni.cncf.io", "hugepages", "IPC_LOCK", "--require-rdma"} {
		require.NotContains(t, others, unwanted)
	}
	require.Contains(t, others, "--transports=shm,tcp")
	require.NotContains(t, sh.run(t, template), "verbs", "nothing has asked for RDMA, which is not encrypted")

	driver := sh.run(t, template+"--set csi.rdma.resource=rdma/hca,csi.rdma.network=roce -s templates/csi.yaml")
	require.Equal(t, 1, strings.Count(driver, "rdma/hca"), "only the mounter needs a device")
	require.Equal(t, 1, strings.Count(driver, "cni.cncf.io"))
}
