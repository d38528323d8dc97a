//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/netns"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testenv"
)

// A transcript is a command from a console block of a guide, and the output that is shown for it.
type transcript struct{ command, output string }

// transcripts splits a console block into its commands.
func transcripts(block string) (all []transcript) {
	block = strings.ReplaceAll(block, "\\\n", "")
	for _, text := range strings.Split("\n"+block, "\n$ ")[1:] {
		command, output, _ := strings.Cut(text, "\n")
		all = append(all, transcript{command, output})
	}
	return all
}

// datesAndIDs matches the parts of an output that differ between runs.
var datesAndIDs = regexp.MustCompile(`\d{4}-\d\d-\d\d|\b[0-9a-f]{12,}\b`)

// match returns an error unless output is the one that is shown, in which "..." stands for any text.
func (tr transcript) match(output string) error {
	shown := datesAndIDs.ReplaceAllString(strings.TrimSpace(tr.output), "...")
	pattern := strings.ReplaceAll(regexp.QuoteMeta(shown), regexp.QuoteMeta("..."), ".*")
	if !regexp.MustCompile("(?s)^" + pattern + "$").MatchString(strings.TrimSpace(output)) {
		return fmt.Errorf("%s printed:\n%s\nbut the guide shows:\n%s", tr.command, output, tr.output)
	}
	return nil
}

// A debianHost is a simulated host on which its own name resolves to 127.0.1.1, as after a default
// installation of Debian.
type debianHost struct {
	*netns.Host
	name string
	dir  string // the working directory, which all hosts share in place of copying files
	env  []string

	origin *s3test.Server // the object store that all hosts reach
}

// newDebianHosts returns hosts with the given names, which reach the bucket as s3://my-bucket.
func newDebianHosts(t *testing.T, bucket s3test.Bucket, names ...string) (hosts []debianHost) {
	if os.Geteuid() != 0 {
		t.Skip("simulating hosts needs root")
	}
	network, err := netns.New()
	require.NoError(t, err)
	t.Cleanup(network.Close)
	bucketHost, err := network.Add("10.77.0.100")
	require.NoError(t, err)
	listener, err := bucketHost.Listen(bucketHost.Addr + ":0")
	require.NoError(t, err)
	s3 := s3test.Serve(listener, map[string]s3test.Bucket{"my-bucket": bucket, "my-kvd-state": &s3test.Memory{}})
	t.Cleanup(s3.Close)

	const privateDir = "/var/lib" // contains the guide's data directory
	env := testenv.Minimal(
		"PATH="+filepath.Dir(kvdBin)+":"+os.Getenv("PATH"), "HOME="+privateDir, "TMPDIR="+privateDir,
		"AWS_ENDPOINT_URL="+s3.URL, "AWS_REGION=us-east-1", "AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=secret",
	)
	dir := tempDir(t)
	for i, name := range names {
		host, err := network.Add(fmt.Sprint("10.77.0.", i+1))
		require.NoError(t, err)
		require.NoError(t, host.Isolate(name, privateDir))
		hosts = append(hosts, debianHost{Host: host, name: name, dir: dir, env: env, origin: s3})
	}
	for _, h := range hosts {
		etcHosts := "127.0.0.1 localhost\n127.0.1.1 " + h.name + "\n"
		for _, other := range hosts {
			if other.name != h.name {
				etcHosts += other.Addr + " " + other.name + "\n"
			}
		}
		_, err := h.Run(etcHosts, "sh", "-ec", `cat >"$0"; mount --bind "$0" /etc/hosts`, privateDir+"/hosts")
		require.NoError(t, err)
	}
	return hosts
}

// envArgs returns the arguments with which env(1) runs a script.
func (h debianHost) envArgs(script string) []string {
	return slices.Concat([]string{"-i", "-C", h.dir}, h.env, []string{"bash", "-ec", script})
}

// try runs a script, and returns what a terminal would show.
func (h debianHost) try(script string) (string, error) {
	var output strings.Builder
	cmd := exec.Command("env", h.envArgs(script)...)
	cmd.Stdout, cmd.Stderr = &output, &output
	if err := h.Start(cmd); err != nil {
		return "", err
	}
	if err := cmd.Wait(); err != nil {
		return "", fmt.Errorf("%s: %w\n%s", script, err, &output)
	}
	return output.String(), nil
}

// follow runs the commands of a console block, each after the given exports, and checks their output.
func (h debianHost) follow(exports, block string) error {
	for _, tr := range transcripts(block) {
		output, err := h.try(exports + tr.command)
		if err != nil {
			return err
		}
		if err := tr.match(output); err != nil {
			return err
		}
	}
	return nil
}

// startNode runs a command in the background. The result kills it.
func (h debianHost) startNode(t *testing.T, command string) (kill func()) {
	var log strings.Builder
	cmd := exec.Command("env", h.envArgs("exec "+command)...)
	cmd.Stderr = &log
	require.NoError(t, h.Start(cmd))
	kill = sync.OnceFunc(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
		if t.Failed() {
			t.Logf("%s:\n%s", h.name, &log)
		}
	})
	t.Cleanup(kill)
	return kill
}

// checkGossip returns an error unless the cluster has that many nodes, and gossip finds all alive.
func (h debianHost) checkGossip(exports string, nodes int) error {
	output, err := h.try(exports + "kvctl -o json cluster members")
	if err != nil {
		return err
	}
	var members []struct{ Gossip struct{ State string } }
	if err := json.Unmarshal([]byte(output), &members); err != nil {
		return err
	}
	alive := 0
	for _, m := range members {
		if m.Gossip.State == "alive" {
			alive++
		}
	}
	if alive != nodes {
		return fmt.Errorf("%d of %d nodes are alive:\n%s", alive, nodes, output)
	}
	return nil
}

// withLittleMemory lowers the --memory of a guide's command. A node takes that memory as it starts,
// and here all nodes share one machine.
func withLittleMemory(t *testing.T, command string) string {
	flag := regexp.MustCompile(`--memory \S+`)
	require.Regexp(t, flag, command)
	return flag.ReplaceAllString(command, "--memory 512MiB")
}

// TestClusterGuide runs the blocks of docs/operating/cluster.md and maintenance.md on four hosts.
// It changes only the nodes' memory.
func TestClusterGuide(t *testing.T) {
	block := func(name string) string { return guideBlock(t, "operating/cluster.md", name) }
	bucket := &s3test.Memory{}
	bucket.Put("tutorial/runs/model.pt", []byte("epoch 3"))
	hosts := newDebianHosts(t, bucket, "kvd-1", "kvd-2", "kvd-3", "gpu-1")
	servers, gpu := hosts[:3], hosts[3]
	operator, job := block("operator"), block("job")
	server := withLittleMemory(t, block("server"))

	require.NoError(t, servers[0].follow("", block("certificates")))
	var kills []func()
	for _, h := range servers {
		kills = append(kills, h.startNode(t, server))
	}
	await(t, "the cluster is healthy", func() error { return servers[0].follow(operator, block("health")) })
	require.NoError(t, servers[0].follow(operator, block("token")))

	maintenance := func(name string) string { return guideBlock(t, "operating/maintenance.md", name) }
	await(t, "all servers are listed", func() error { return servers[0].follow(operator, maintenance("members")) })
	_, err := servers[0].try(maintenance("renew"))
	require.NoError(t, err)
	kills = append(kills, gpu.startNode(t, withLittleMemory(t, maintenance("cache node"))))
	await(t, "the nodes hear each other", func() error { return gpu.checkGossip(operator, len(hosts)) })

	bucket.Put("README", []byte("at the top"))
	require.NoError(t, gpu.follow(operator, "$ kvctl get s3://my-bucket/README\nat the top"))

	const loadCheckpoint = "$ kvctl get s3://my-bucket/tutorial/runs/model.pt\n"
	require.NoError(t, gpu.follow(job, loadCheckpoint+"epoch 3"))
	_, err = gpu.try(job + `kvctl put s3://my-bucket/tutorial/runs/model.pt "epoch 4"
		kvctl flush s3://my-bucket/tutorial/runs`)
	require.NoError(t, err)
	saved, _ := bucket.Get("tutorial/runs/model.pt")
	require.Equal(t, "epoch 4", string(saved.Bytes()))

	for _, kill := range kills {
		kill()
	}
	for _, h := range servers {
		_, err := h.try("rm -r /var/lib/kvd")
		require.NoError(t, err)
		h.startNode(t, server)
	}
	await(t, "the job's token outlasts all disks", func() error { return gpu.follow(job, loadCheckpoint+"epoch 4") })
}
