//go:build deploy

package deploy

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	repo    = "../.."
	timeout = testutil.WaitTimeout
)

// try runs a program and returns its standard output. An error includes all output.
func try(args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Stderr, cmd.WaitDelay = &stderr, time.Second
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s%s", args[0], err, out, &stderr)
	}
	return strings.TrimSpace(string(out)), err
}

func run(t *testing.T, args ...string) string {
	t.Helper()
	out, err := try(args...)
	require.NoError(t, err, "%q", args)
	return out
}

// await runs a program until it succeeds.
func await(t *testing.T, args ...string) string {
	t.Helper()
	for deadline := time.Now().Add(testutil.WaitTimeout); time.Now().Before(deadline); time.Sleep(time.Second / 2) {
		if out, err := try(args...); err == nil {
			return out
		}
	}
	return run(t, args...) // run once more to fail the test with the error
}

func decode[T any](t *testing.T, text string) (v T) {
	t.Helper()
	require.NoError(t, json.Unmarshal([]byte(text), &v))
	return v
}

func writeFile(t *testing.T, path, content string) {
	require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o755))
	require.NoError(t, os.WriteFile(path, []byte(content), 0o644))
}

// background starts a program that runs until the test ends, and logs its output on failure.
func background(t *testing.T, args ...string) *exec.Cmd {
	log, err := os.Create(t.TempDir() + "/log")
	require.NoError(t, err)
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Stdout, cmd.Stderr = log, log
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_, _, _ = cmd.Process.Kill(), cmd.Wait(), log.Close()
		if t.Failed() {
			t.Logf("%q:\n%s", args, run(t, "tail", "-n", "15", log.Name()))
		}
	})
	return cmd
}

// network resolves the names of a test's containers.
type network struct {
	t     *testing.T
	hosts string            // path of the shared /etc/hosts
	addrs map[string]string // maps a DNS name to its IP address
}

func newNetwork(t *testing.T) *network {
	return &network{t, t.TempDir() + "/hosts", map[string]string{"localhost": "127.0.0.1"}}
}

var lastHost = 1 // host number of the last IP address assigned; 1 is the bridge

// attach creates a network namespace with a new IP address, and makes the given DNS name resolve to
// that address. The address also serves as the namespace's name.
func (n *network) attach(name string) (ip string) {
	lastHost++
	ip = fmt.Sprintf("10.74.0.%d", lastHost)
	run(n.t, "sh", "-ec", `ip netns add $0
		ip link add $0 up master kvd-test type veth peer eth0 netns $0
		ip -n $0 address add $0/24 dev eth0
		ip -n $0 link set eth0 up
		ip -n $0 link set lo up`, ip)
	n.addrs[name] = ip
	var hosts strings.Builder
	for name, addr := range n.addrs {
		fmt.Fprintln(&hosts, addr, name)
	}
	writeFile(n.t, n.hosts, hosts.String())
	return ip
}

type mount struct {
	Destination string   `json:"destination"`
	Type        string   `json:"type"`
	Source      string   `json:"source"`
	Options     []string `json:"options"`
}

func bind(source, destination string, readOnly bool) mount {
	m := mount{destination, "bind", source, []string{"bind"}}
	if readOnly {
		m.Options = append(m.Options, "ro")
	}
	return m
}

func kernelFS(fstype, destination string, options ...string) mount {
	return mount{destination, fstype, fstype, options}
}

// container holds a container's configuration and, once it is started, its runtime state.
type container struct {
	image, dnsName string
	user           string   // UID:GID; defaults to the image's USER
	entrypoint     []string // defaults to the image's ENTRYPOINT
	args, env      []string
	capabilities   []string
	mounts         []mount
	readOnly       bool
	memoryBytes    int64 // 0 is unlimited

	ip, id, bundle string
	process        *exec.Cmd
}

// checkout returns a writable copy of an image's files.
func checkout(t *testing.T, image string) string {
	return run(t, "buildah", "mount", run(t, "buildah", "from", "--pull-never", image))
}

func (n *network) start(c container) *container {
	t := n.t
	c.ip, c.bundle = n.attach(c.dnsName), t.TempDir()
	c.id = "kvd-test-" + c.ip
	c.mounts = append(c.mounts, bind(n.hosts, "/etc/hosts", true))
	config, err := json.Marshal(c.spec(t))
	require.NoError(t, err)
	writeFile(t, c.bundle+"/config.json", string(config))
	c.process = background(t, c.runc("run", "--bundle", c.bundle, c.id)...)
	t.Cleanup(func() { _, _ = try(c.runc("delete", "--force", c.id)...) })
	return &c
}

// spec returns the OCI runtime configuration.
func (c *container) spec(t *testing.T) any {
	type imageConfig struct {
		User            string
		Env, Entrypoint []string
	}
	image := decode[struct{ OCIv1 struct{ Config imageConfig } }](t,
		run(t, "buildah", "inspect", "--type=image", c.image)).OCIv1.Config
	if c.entrypoint == nil {
		c.entrypoint = image.Entrypoint
	}
	var uid, gid int
	_, err := fmt.Sscanf(cmp.Or(c.user, image.User, "0:0"), "%d:%d", &uid, &gid)
	require.NoError(t, err)
	hostname, _, _ := strings.Cut(c.dnsName, ".")
	type object = map[string]any
	return object{
		"ociVersion": "1.0.2", "hostname": hostname,
		"root": object{"path": checkout(t, c.image), "readonly": c.readOnly},
		"process": object{
			"args": slices.Concat(c.entrypoint, c.args), "env": slices.Concat(image.Env, c.env),
			"cwd": "/", "user": object{"uid": uid, "gid": gid}, "noNewPrivileges": true,
			"capabilities": object{"bounding": c.capabilities, "permitted": c.capabilities, "effective": c.capabilities},
		},
		"mounts": append([]mount{
			kernelFS("proc", "/proc"), kernelFS("tmpfs", "/dev", "mode=755"),
			kernelFS("sysfs", "/sys", "ro"), kernelFS("cgroup", "/sys/fs/cgroup"),
		}, c.mounts...),
		"linux": object{
			"readonlyPaths": []string{"/proc/sys"},
			"resources":     object{"memory": object{"limit": c.memoryBytes}},
			"namespaces": []object{
				{"type": "pid"}, {"type": "mount"}, {"type": "ipc"}, {"type": "uts"}, {"type": "cgroup"},
				{"type": "network", "path": "/run/netns/" + c.ip},
			},
		},
	}
}

func (c *container) runc(args ...string) []string {
	return append([]string{"runc", "--root", c.bundle}, args...)
}

// sh returns a command line that runs script in the container.
func (c *container) sh(script string) []string { return c.runc("exec", c.id, "sh", "-ec", script) }
