//go:build deploy

package deploy

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/dustin/go-humanize"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/testutil"
)

// startControlPlane runs etcd, the API server and the controllers that create a StatefulSet's pods.
func startControlPlane(t *testing.T) {
	dir := t.TempDir()
	run(t, "kvctl", "cert", "node", "127.0.0.1", "--dir", dir)
	writeFile(t, dir+"/tokens", "secret,admin,admin,system:masters")
	writeFile(t, dir+"/kubeconfig", `
current-context: test
contexts: [{name: test, context: {cluster: test, user: admin}}]
clusters: [{name: test, cluster: {server: "https://127.0.0.1:6443", certificate-authority: ca.crt}}]
users: [{name: admin, user: {token: secret}}]`)
	t.Setenv("KUBECONFIG", dir+"/kubeconfig")
	t.Setenv("KUBECACHEDIR", dir+"/cache")
	cert, key := dir+"/node/tls.crt", dir+"/node/tls.key"
	background(t, "etcd", "--data-dir", dir+"/etcd")
	background(t, "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--advertise-address=10.74.0.1",
		"--tls-cert-file", cert, "--tls-private-key-file", key, "--token-auth-file", dir+"/tokens",
		"--service-account-issuer=test", "--service-account-key-file", cert, "--service-account-signing-key-file", key)
	await(t, "kubectl", "get", "--raw", "/readyz")
	background(t, "kube-controller-manager", "--kubeconfig", dir+"/kubeconfig", "--leader-elect=false",
		"--secure-port=0", "--controllers=statefulset,serviceaccount")
}

// get waits for a Kubernetes object to exist and returns it.
func get[T any](t *testing.T, args ...string) T {
	return decode[T](t, await(t, append([]string{"kubectl", "get", "-o", "json"}, args...)...))
}

// pod holds the fields of a Kubernetes pod that the test's fake kubelet supports.
type pod struct {
	Metadata struct{ Name string }
	Spec     struct {
		Subdomain                  string
		SecurityContext            struct{ RunAsUser, RunAsGroup, FSGroup int }
		InitContainers, Containers []podContainer
		Volumes                    []volume
	}
}

type volume struct {
	Name                  string
	HostPath              struct{ Path string }
	PersistentVolumeClaim struct{ ClaimName string }
	Secret                struct {
		SecretName  string
		DefaultMode os.FileMode
	}
}

type podContainer struct {
	Command, Args []string
	Env           []struct {
		Name, Value string
		ValueFrom   struct{ FieldRef struct{ FieldPath string } }
	}
	EnvFrom      []struct{ ConfigMapRef struct{ Name string } }
	VolumeMounts []struct {
		Name, MountPath string
		ReadOnly        bool
	}
	SecurityContext struct {
		RunAsUser              *int
		ReadOnlyRootFilesystem bool
		Capabilities           struct{ Add []string }
	}
	Resources                     struct{ Limits map[string]string }
	LivenessProbe, ReadinessProbe probe
}

type probe struct {
	HTTPGet struct {
		Scheme, Path string
		Port         int
	}
}

func (p probe) passes(c *container) bool {
	client := http.Client{Timeout: timeout, Transport: &http.Transport{
		TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true, // as in the real kubelet
	}}
	resp, err := client.Get(fmt.Sprintf("%s://%s:%d%s", p.HTTPGet.Scheme, c.ip, p.HTTPGet.Port, p.HTTPGet.Path))
	return err == nil && resp.Body.Close() == nil && resp.StatusCode == http.StatusOK
}

func (p probe) await(t *testing.T, c *container) {
	t.Helper()
	testutil.Eventually(t, c.dnsName+p.HTTPGet.Path, func() bool { return p.passes(c) })
}

// kubelet runs single-container pods of the default namespace with the image under test.
type kubelet struct {
	*network
	root string // contains the host paths and persistent volumes
}

func (k kubelet) startPod(p pod) *container {
	volumes := map[string]string{}
	for _, v := range p.Spec.Volumes {
		volumes[v.Name] = k.prepareVolume(v, p.Spec.SecurityContext.FSGroup)
	}
	for _, c := range p.Spec.InitContainers {
		require.NoError(k.t, k.start(k.translate(p, c, volumes)).process.Wait())
	}
	return k.start(k.translate(p, p.Spec.Containers[0], volumes))
}

// prepareVolume returns a directory with the owner and modes that Kubernetes gives to v.
func (k kubelet) prepareVolume(v volume, fsGroup int) string {
	t, dir := k.t, k.t.TempDir()
	if name := cmp.Or(v.HostPath.Path, v.PersistentVolumeClaim.ClaimName); name != "" {
		dir = filepath.Join(k.root, name)
		require.NoError(t, os.MkdirAll(dir, 0o755))
	}
	if v.Secret.SecretName != "" {
		for name, data := range get[struct{ Data map[string][]byte }](t, "secret", v.Secret.SecretName).Data {
			require.NoError(t, os.WriteFile(filepath.Join(dir, name), data, v.Secret.DefaultMode))
		}
	}
	if v.HostPath.Path == "" {
		run(t, "chgrp", "-R", fmt.Sprint(fsGroup), dir)
		run(t, "chmod", "g+rwxs", dir)
	}
	return dir
}

func (k kubelet) translate(p pod, spec podContainer, volumes map[string]string) container {
	memory, err := humanize.ParseBytes(cmp.Or(spec.Resources.Limits["memory"], "0"))
	require.NoError(k.t, err)
	uid := *cmp.Or(spec.SecurityContext.RunAsUser, &p.Spec.SecurityContext.RunAsUser)
	c := container{
		image: "kvd", dnsName: p.Metadata.Name, user: fmt.Sprint(uid, ":", p.Spec.SecurityContext.RunAsGroup),
		entrypoint: spec.Command, readOnly: spec.SecurityContext.ReadOnlyRootFilesystem, memoryBytes: int64(memory),
	}
	if p.Spec.Subdomain != "" {
		c.dnsName += "." + p.Spec.Subdomain + ".default.svc.cluster.local"
	}
	for _, from := range spec.EnvFrom {
		for name, value := range get[struct{ Data map[string]string }](k.t, "configmap", from.ConfigMapRef.Name).Data {
			c.env = append(c.env, name+"="+value)
		}
	}
	fields := map[string]string{"metadata.name": p.Metadata.Name, "spec.nodeName": "host-" + p.Metadata.Name}
	var references []string
	for _, e := range spec.Env {
		value := cmp.Or(fields[e.ValueFrom.FieldRef.FieldPath], strings.NewReplacer(references...).Replace(e.Value))
		references, c.env = append(references, "$("+e.Name+")", value), append(c.env, e.Name+"="+value)
	}
	for _, arg := range spec.Args {
		c.args = append(c.args, strings.NewReplacer(references...).Replace(arg))
	}
	for _, name := range spec.SecurityContext.Capabilities.Add {
		c.capabilities = append(c.capabilities, "CAP_"+name)
	}
	for _, m := range spec.VolumeMounts {
		c.mounts = append(c.mounts, bind(volumes[m.Name], m.MountPath, m.ReadOnly))
	}
	return c
}
