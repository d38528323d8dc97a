//go:build e2e

package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

var (
	dataset = attributes{"namespace": "data", "prefix": "train", "revision": "v1"}
	runs    = attributes{"namespace": "runs"}
)

func TestVolumes(t *testing.T) {
	h := startHost(t, 1)
	kubelet, err := grpc.NewClient("unix://"+h.path("kubelet/plugins_registry/csi.kvd.io-reg.sock"),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer func() { _ = kubelet.Close() }()
	first := h.runPod(trainer, dataset)
	info, err := registration.NewRegistrationClient(kubelet).GetInfo(t.Context(), &registration.InfoRequest{})
	require.NoError(t, err)
	require.Equal(t, h.conn.Target(), "unix://"+info.GetEndpoint())

	require.Equal(t, "firstsecond", first.run("cat a b"))
	require.Contains(t, first.fail("touch c"), "Read-only file system")
	writer := h.runPod(trainer, runs)
	writer.run("mkdir d; printf saved > d/tmp; cp -p d/tmp d/copy; test -w d -a -O d; mv d/tmp d/model")
	require.Equal(t, "saved", h.stored("d/model"))

	// Only volumes of one account and revision share a mount.
	second := h.newPod(trainer, dataset)
	second.renew(2 * time.Hour)
	require.NoError(t, second.publish())
	require.Equal(t, first.device(), second.device())
	h.kvctl("grant", "other/trainer", "data:read")
	tenant := h.runPod("other/trainer", dataset)
	require.NotEqual(t, first.device(), tenant.device())
	otherWriter := h.runPod(trainer, runs)
	require.NotEqual(t, writer.device(), otherWriter.device())
	require.Contains(t, tenant.fail("ls "+h.path("run/mounts")), "Permission denied")

	// The mount has the token of a pod that still exists.
	require.Contains(t, h.tokens(), second.token)
	second.remove()
	require.NotContains(t, h.tokens(), second.token)
	require.Contains(t, h.tokens(), first.token)

	// A pod keeps its revision when the tag moves.
	writeFile(t, h.path("origin/train/c"), "third")
	h.kvctl("-n", "data", "tag", "--delete", "v1")
	h.kvctl("-n", "data", "tag", "v1")
	later := h.runPod(trainer, dataset)
	first.renew(3 * time.Hour)
	require.NoError(t, first.publish())
	require.Contains(t, h.tokens(), first.token)
	require.Equal(t, "a\nb\n", first.run("ls"))
	require.Equal(t, "a\nb\nc\n", later.run("ls"))

	// No pod joins a mount after a revocation, which a mistake elsewhere in the file does not prevent.
	writeFile(t, h.path("setup.yaml"), `grants: {Invalid: ["data:read"], team/trainer: ["data:read", "runs:read,write"]}`)
	out, err := h.tryKvctl("apply", h.path("setup.yaml"))
	require.Error(t, err)
	require.Contains(t, out, "set the grants of Invalid")
	require.Equal(t, codes.PermissionDenied, status.Code(h.newPod("other/trainer", later.attributes).publish()))

	for _, p := range []*pod{first, first, writer, tenant, otherWriter, later} {
		p.remove()
	}
	h.requireClean()

	t.Run("live", func(t *testing.T) { testNewPodSeesTheOrigin(t, h) })
	t.Run("refusals", func(t *testing.T) { testRefusals(t, h) })
	t.Run("client", func(t *testing.T) { testClientVolume(t, h) })
}

func testNewPodSeesTheOrigin(t *testing.T, h *host) {
	live := attributes{"namespace": "data", "prefix": "live"}
	writeFile(t, h.path("origin/live/changed"), "old")
	running := h.runPod(trainer, live)
	defer running.remove()
	require.Equal(t, "old", running.run("cat *; test ! -e added"))

	writeFile(t, h.path("origin/live/changed"), "newer")
	writeFile(t, h.path("origin/live/added"), "added")
	later := h.runPod(trainer, live)
	defer later.remove()
	require.Equal(t, "addednewer", later.run("cat added changed"))
}

func testRefusals(t *testing.T, h *host) {
	h.kvctl("grant", "team/reader", "runs:read", "gone:read")
	for name, c := range map[string]struct {
		account    string
		attributes attributes
		code       codes.Code
		remedy     string
	}{
		"account without grants": {
			account:    "other/default",
			attributes: dataset,
			code:       codes.PermissionDenied,
			remedy:     "kvctl grant other/default data:read",
		},
		"grant for another namespace": {
			account:    "team/reader",
			attributes: dataset,
			code:       codes.PermissionDenied,
			remedy:     "kvctl grant team/reader data:read",
		},
		"writable volume of a reader": {
			account:    "team/reader",
			attributes: runs,
			code:       codes.PermissionDenied,
			remedy:     "readOnly: true on the volume, or add runs:read,write",
		},
		"unknown namespace": {
			account:    "team/reader",
			attributes: attributes{"namespace": "gone"},
			code:       codes.NotFound,
			remedy:     "kvctl namespace ls",
		},
		"unknown revision": {
			account:    trainer,
			attributes: attributes{"namespace": "data", "revision": "v2"},
			code:       codes.NotFound,
			remedy:     "kvctl revisions -n data",
		},
		"revision without an origin": {
			account:    trainer,
			attributes: attributes{"namespace": "runs", "revision": "v1"},
			code:       codes.NotFound,
			remedy:     "with an origin",
		},
		"misspelled prefix": {
			account:    trainer,
			attributes: attributes{"namespace": "data", "prefix": "trian"},
			code:       codes.NotFound,
			remedy:     "kvctl ls -n data",
		},
		"misspelled attribute": {
			account:    trainer,
			attributes: attributes{"namespace": "data", "revison": "v1"},
			code:       codes.InvalidArgument,
			remedy:     `unknown attribute "revison"`,
		},
		"empty revision": {
			account:    trainer,
			attributes: attributes{"namespace": "data", "revision": ""},
			code:       codes.InvalidArgument,
			remedy:     "name a tag",
		},
		"setuid mode": {
			account:    trainer,
			attributes: attributes{"namespace": "data", "fileMode": "4755"},
			code:       codes.InvalidArgument,
			remedy:     "such as 0644",
		},
		"URL as a namespace": {
			account:    trainer,
			attributes: attributes{"namespace": "file:///etc"},
			code:       codes.InvalidArgument,
			remedy:     "invalid namespace",
		},
		"URL as a prefix": {
			account:    trainer,
			attributes: attributes{"namespace": "runs", "prefix": "a://b"},
			code:       codes.InvalidArgument,
			remedy:     "invalid prefix",
		},
		"prefix outside the namespace": {
			account:    trainer,
			attributes: attributes{"namespace": "data", "prefix": "../secret"},
			code:       codes.InvalidArgument,
			remedy:     "invalid prefix",
		},
		"client volume with a namespace": {
			account:    trainer,
			attributes: attributes{"namespace": "runs", "client": "true"},
			code:       codes.InvalidArgument,
			remedy:     "second volume",
		},
		"writable client volume": {
			account:    trainer,
			attributes: attributes{"client": "true"},
			code:       codes.InvalidArgument,
			remedy:     "set readOnly: true",
		},
		"no attributes": {account: trainer, code: codes.InvalidArgument, remedy: `"url" is missing`},
		"malformed URL": {
			account:    trainer,
			attributes: attributes{"url": "s3:/b"},
			code:       codes.InvalidArgument,
			remedy:     "must start with s3://",
		},
		"URL outside the stores": {
			account:    trainer,
			attributes: attributes{"url": "file:///etc"},
			code:       codes.InvalidArgument,
			remedy:     "not set up to reach",
		},
	} {
		err := h.newPod(c.account, c.attributes).publish()
		t.Log(err)
		require.Equal(t, c.code, status.Code(err), "%v", err)
		require.ErrorContains(t, err, c.remedy, name)
	}
	expired := h.newPod(trainer, dataset)
	expired.renew(-time.Hour)
	require.ErrorContains(t, expired.publish(), "expired")
	h.requireClean()
}

func testClientVolume(t *testing.T, h *host) {
	p := h.runClientPod(trainer)
	const kvctl = "KVD_CA=ca.crt KVD_TOKEN_FILE=token kvctl --transport shm "
	// A fallback to another transport would print a warning.
	require.Equal(t, "saved", p.run(kvctl+"-n runs get d/model"))
	require.Contains(t, p.fail(kvctl+"-n default get x"), "service account team/trainer lacks")
	p.renew(2 * time.Hour)
	require.NoError(t, p.publish())
	require.Equal(t, p.token, p.run("cat token"))
	// Not even root in a pod can replace what the plugin writes, or a node's socket.
	for _, name := range []string{"link", "shm/link"} {
		require.ErrorIs(t, os.Symlink("/etc/passwd", filepath.Join(p.dir, name)), syscall.EROFS)
	}
	p.remove()
	h.requireClean()
	sockets, _ := filepath.Glob(h.path("shm/*.sock"))
	require.Len(t, sockets, 1)
}

// startReader starts a job that bypasses the page cache, and exits at the first error.
func startReader(p *pod) *process {
	job := p.start(`while true; do [ "$(dd if=a iflag=direct status=none)" = first ]; echo; sleep 0.02; done`)
	requireProgress(job)
	return job
}

func requireProgress(job *process) {
	job.t.Helper()
	before := len(job.log())
	testutil.Eventually(job.t, "the job makes progress", func() bool {
		require.True(job.t, job.running(), job.log())
		return len(job.log()) > before+1
	})
}

// startWriter starts a job that has half written a file, and finishes it once release exists.
func startWriter(p *pod, name, release string) *process {
	job := p.start(fmt.Sprintf(`exec python3 -I -c '
import os, time
with open("%s", "w") as f:
    f.write("new"); f.flush(); print("open", flush=True)
    while not os.path.exists("%s"): time.sleep(0.02)
'`, name, release))
	job.awaitLog("open")
	return job
}

func TestMountsSurviveCrashes(t *testing.T) {
	h := startHost(t, 1)
	reading, writing := h.runPod(trainer, dataset), h.runPod(trainer, runs)
	reader := startReader(reading)
	for round := range 2 {
		h.plugin.kill()
		requireProgress(reader)
		h.startPlugin()
		h.awaitLink()
		require.NoError(t, reading.publish())

		writing.run(fmt.Sprintf("printf %d > model", round))
		unfinished := startWriter(writing, "model", h.path(fmt.Sprint("release", round)))
		h.mounter.kill()
		require.NoError(t, writing.publish(), "renewing a token needs no mounter")
		h.startMounter()
		h.awaitLink()
		requireProgress(reader)
		writeFile(t, h.path(fmt.Sprint("release", round)), "")
		require.NotZero(t, unfinished.wait(), "a writer learns that its file is lost")
		require.Equal(t, fmt.Sprint(round), writing.run("cat model"))
	}
	startWriter(writing, "model", h.path("never")).kill()
	require.Equal(t, "1", h.stored("model"))
	require.Equal(t, reading.device(), h.runPod(trainer, dataset).device())
}

func TestUpgradeOfBoth(t *testing.T) {
	testutil.Slow(t)
	h := startHost(t, 1)
	reader := startReader(h.runPod(trainer, dataset))
	idle := h.runPod(trainer, runs)
	writer := startWriter(h.runPod(trainer, runs), "model", h.path("release"))
	// The new version cannot take over, and the old one is in no image any more.
	h.install("kvd", "#!/bin/sh\n[ \"$2\" = --help ]\n")

	h.mounter.signal(syscall.SIGTERM)
	h.plugin.signal(syscall.SIGTERM)
	require.Zero(t, h.plugin.wait())
	requireProgress(reader)
	h.startPlugin()
	h.mounter.awaitLog("postponing the restart")
	idle.run("printf served > meanwhile")
	requireProgress(reader)
	require.True(t, h.mounter.running())

	writeFile(t, h.path("release"), "")
	require.Zero(t, writer.wait(), writer.log())
	require.Zero(t, h.mounter.wait())
	require.Equal(t, "new", h.stored("model"))

	// The plugin is now the only holder.
	h.plugin.signal(syscall.SIGTERM)
	h.plugin.awaitLog("stopping once")
	h.startMounter()
	require.Zero(t, h.plugin.wait())
	requireProgress(reader)
	require.Equal(t, "new", idle.run("cat model"))
}

func TestStoppingMounterServesWithoutPlugin(t *testing.T) {
	testutil.Slow(t)
	h := startHost(t, 1)
	h.runPod(trainer, runs) // this idle mount shows when the mounter gives up its first attempt to exit
	writing := h.runPod(trainer, runs)
	writer := startWriter(writing, "model", h.path("release"))
	h.mounter.signal(syscall.SIGTERM)
	h.mounter.awaitLog("msg=resumed")
	h.plugin.kill()

	writeFile(t, h.path("release"), "")
	require.Zero(t, writer.wait(), writer.log())
	testutil.Eventually(t, "the writer's mount is served again", func() bool {
		return strings.Count(h.mounter.log(), "msg=resumed") == 2
	})
	require.Equal(t, "new", writing.run("cat model"))
	h.startPlugin()
	require.Zero(t, h.mounter.wait())
}

func TestPodCanAlwaysBeDeleted(t *testing.T) {
	testutil.Slow(t)
	h := startHost(t, 1)
	reading, writing, staying := h.runPod(trainer, dataset), h.runPod(trainer, runs), h.runPod(trainer, runs)
	writing.run("printf old > model")
	jobs := []*process{startReader(reading), startWriter(writing, "model", h.path("never"))}
	h.mounter.kill()
	waiting := staying.start("cat model")
	for _, job := range jobs {
		job.kill()
	}
	reading.remove()
	writing.remove()
	h.startMounter()
	require.Zero(t, waiting.wait())
	require.Equal(t, "old", waiting.log())

	require.NoError(t, h.cluster.Kill())
	stuck := staying.start("echo started; exec cat other")
	stuck.awaitLog("started")
	stuck.kill()
	staying.remove()
	h.requireClean()
}

func TestLossOfBothGivesErrors(t *testing.T) {
	testutil.Slow(t)
	h := startHost(t, 1)
	first, second, deleted := h.runPod(trainer, dataset), h.runPod(trainer, dataset), h.runPod(trainer, runs)
	h.plugin.kill()
	h.mounter.kill()
	require.Contains(t, first.fail("ls"), "not connected")
	writeFile(t, h.path("origin/train/c"), "third")
	h.kvctl("-n", "data", "tag", "old", "v1")
	h.kvctl("-n", "data", "tag", "--delete", "v1")
	h.kvctl("-n", "data", "tag", "v1")

	h.startPlugin()
	deleted.remove()
	h.startMounter()
	for _, p := range []*pod{first, second} {
		require.NoError(t, p.publish())
		require.Equal(t, "a\nb\n", p.run("ls"))
	}
	first.remove()
	second.remove()
	h.requireClean()
}

func TestServiceAccountsThroughOutages(t *testing.T) {
	testutil.Slow(t)
	h := startHost(t, 3)
	reading := h.runPod(trainer, dataset)
	reader := startReader(reading)
	h.kvctl("grant", trainer, "default:read") // interrupts nothing
	require.NotContains(t, h.mounter.log(), "revoked")

	h.issuer.AddKey()
	reading.renew(2 * time.Hour)
	require.NoError(t, reading.publish())
	require.Equal(t, "train\n", h.runPod(trainer, attributes{"namespace": "data"}).run("ls"))
	requireProgress(reader)
	// A node fetches a new key early only if it is shown a token, and a client need not contact all nodes.
	asking := h.runClientPod(trainer)
	for _, node := range h.cluster.Nodes() {
		asking.run("KVD_TOKEN_FILE=token kvctl -n data get train/a --endpoints " + node.Address)
	}

	h.issuer.SetDown(true)
	for _, node := range h.cluster.Nodes() {
		require.NoError(t, node.Kill())
		require.NoError(t, node.Start())
	}
	testutil.Eventually(t, "health reports the issuer", func() bool {
		out, _ := h.tryKvctl("cluster", "health", "-o", "json")
		return strings.Contains(out, "issuer_unreachable") && !strings.Contains(out, "unavailable\"")
	})
	requireProgress(reader)
	h.runPod(trainer, runs).run("printf saved > model")

	require.NoError(t, h.cluster.Node(2).Kill())
	require.NoError(t, h.cluster.Node(3).Kill())
	whole := h.runPod(trainer, attributes{"namespace": "data", "revision": "v1"})
	require.Equal(t, "second", whole.run("cat train/b"))
	requireProgress(reader)
}

func TestGrantsOutliveTheCluster(t *testing.T) {
	testutil.Slow(t)
	h := startHost(t, 1, "--state=file://$HOST/states/main")
	running := h.runPod(trainer, dataset)
	h.kvctl("grant", "team/late", "data:read")
	h.kvctl("grant", "team/gone", "data:read")
	h.kvctl("grant", "team/gone", "data:none")
	node := h.cluster.Node(1)
	require.NoError(t, node.Kill())
	require.NoError(t, os.RemoveAll(node.DataDir))
	require.NoError(t, node.Start())

	require.Equal(t, "second", running.run("cat b"))
	require.Equal(t, "first", h.runPod("team/late", dataset).run("cat a"))
	require.Equal(t, codes.PermissionDenied, status.Code(h.newPod("team/gone", dataset).publish()))
}

func TestCacheNodeAcceptsServiceAccounts(t *testing.T) {
	testutil.Slow(t)
	h := startHost(t, 1)
	added, err := h.cluster.JoinCache(t.Context(), 1)
	require.NoError(t, err)
	get := "KVD_TOKEN_FILE=token kvctl -n data get train/a --endpoints " + added[0].Address
	p := h.runClientPod("team/late")
	require.Contains(t, p.fail(get), "team/late has no grants")
	h.kvctl("grant", "team/late", "data:read")
	testutil.Eventually(t, "the cache node has the grant", func() bool { return p.start(get).wait() == 0 })
}

func TestFileMode(t *testing.T) {
	testutil.Slow(t)
	h := startHost(t, 1)
	p := h.runPod(trainer, attributes{"namespace": "runs", "fileMode": "0755"})
	require.Equal(t, "ran\n", p.run(`printf '#!/bin/sh\necho ran\n' >script && ./script`))
}

func TestVolumesOfURLs(t *testing.T) {
	h := startHost(t, 1)
	const account = "team/urls"
	writeFile(t, h.path("states/t=0%3A0#1/a"), "literal")
	data := "file://" + h.path("states/t=0%3A0#1")
	runs := "file://" + h.path("states/runs")
	require.ErrorContains(t, h.newPod(account, attributes{"url": data}).publish(), "kvctl grant "+account+" "+data)

	h.kvctl("grant", account, data+":read", runs+":read,write")
	require.Equal(t, "literal", h.runPod(account, attributes{"url": data}).run("cat a"))
	h.runPod(account, attributes{"url": runs + "/1", "writable": "true"}).run("printf weights >model")
	h.kvctl("flush", runs)
	require.EqualValues(t, "weights", readFile(t, h.path("states/runs/1/model")))
}
