//go:build e2e

package mount

import (
	"archive/tar"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/fakeverbs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// useDevices gives the programs that the test starts from now on the RDMA devices of a host.
func useDevices(t *testing.T, host *fakeverbs.Host) {
	for _, variable := range host.Env() {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(name, value)
	}
}

const (
	// readerEnv makes the test binary print archiveKey of the namespace that it names. A process gets
	// its devices when it starts.
	readerEnv  = "KVD_MOUNT_TEST_READER"
	archiveKey = "samples.tar"
)

func runReader(namespace string) error {
	cfg, err := core.FromEnv(core.Config{Config: kvd.Config{Namespace: namespace}})
	if err != nil {
		return err
	}
	c, err := core.Dial(context.Background(), cfg)
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	r, err := c.Open(context.Background(), []byte(archiveKey))
	if err != nil {
		return err
	}
	// The wrappers keep io from bypassing Read.
	_, err = io.CopyBuffer(struct{ io.Writer }{os.Stdout}, struct{ io.Reader }{r}, make([]byte, 128<<10))
	return err
}

// newArchive returns a tar file of about 64 MiB, whose samples have many sizes.
func newArchive(t *testing.T) string {
	var archive strings.Builder
	w := tar.NewWriter(&archive)
	for i := 0; archive.Len() < 64*mib; i++ {
		sample := random(1000 << (i % 10))
		require.NoError(t, w.WriteHeader(&tar.Header{Name: fmt.Sprint(i, ".bin"), Size: int64(len(sample))}))
		_, err := io.WriteString(w, sample)
		require.NoError(t, err)
	}
	require.NoError(t, w.Close())
	return archive.String()
}

// bouncedShare returns the share of a transfer's bytes that a host's devices have written to bounce
// buffers. It repeats the transfer until that has crossed the fabric, which it cannot before the nodes
// have registered their memory.
func bouncedShare(t *testing.T, host *fakeverbs.Host, size int, transfer func()) (share float64) {
	testutil.Eventually(t, "the bytes cross the fabric", func() bool {
		before := host.Counters()
		transfer()
		after := host.Counters()
		read := after.ReadBytes - before.ReadBytes
		share = float64(after.BouncedBytes-before.BouncedBytes) / float64(read)
		return read >= int64(size)*9/10
	})
	t.Logf("%.2f%% of the bytes were bounced", 100*share)
	return share
}

// maxBounced leaves room for the READs that kvd makes into the caller's memory, such as the first of a file.
const maxBounced = 0.01

const getWithBoto3 = `
import boto3, sys
sys.stdout.buffer.write(boto3.client("s3").get_object(Bucket=sys.argv[1], Key=sys.argv[2])["Body"].read())
`

func TestReadOverVerbs(t *testing.T) {
	fabric := fakeverbs.New(t)
	useDevices(t, fabric.AddHost(fakeverbs.Rails(2)...))
	c := ownCluster(t, 1, "--transports=verbs,tcp", "--require-rdma")
	archive := newArchive(t)
	writeFile(t, filepath.Join(c.origin, "data", archiveKey), archive)
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "files/data"})
	requireSame(t, archive, ns.stored(archiveKey))
	host := fabric.AddHost(fakeverbs.Rails(2)...)
	useDevices(t, host)
	output := func(t *testing.T, cmd *exec.Cmd, env ...string) string {
		cmd.Env = append(cmd.Env, env...)
		out, err := cmd.Output()
		require.NoError(t, err)
		return string(out)
	}

	t.Run("mount", func(t *testing.T) {
		// Each attempt needs a new mount, since the kernel keeps what it has read.
		read := func() { requireSame(t, archive, readFile(t, ns.mount("--require-rdma").path(archiveKey))) }
		require.Less(t, bouncedShare(t, host, len(archive), read), maxBounced)
	})
	t.Run("Read", func(t *testing.T) {
		read := func() { requireSame(t, archive, output(t, ns.job(t, os.Args[0]), readerEnv+"="+ns.name)) }
		require.Less(t, bouncedShare(t, host, len(archive), read), maxBounced)
	})
	t.Run("kvd-s3", func(t *testing.T) {
		testutil.Slow(t) // it needs the Python packages of make test-mount
		env := ns.startEndpoint(t)
		read := func() {
			requireSame(t, archive, output(t, ns.job(t, python, "-c", getWithBoto3, ns.name, archiveKey), env...))
		}
		require.Less(t, bouncedShare(t, host, len(archive), read), maxBounced)
	})
	t.Run("TarDataset", func(t *testing.T) {
		testutil.Slow(t) // it needs the Python packages of make test-mount
		writeFile(t, filepath.Join(c.origin, "index", "README"), "an origin must not be empty")
		data := "file://" + c.origin + "/data"
		index := "file://" + c.origin + "/index"
		env := []string{"KVD_TOKEN=" + creds.RootToken, "TMPDIR=" + tempDir(t)}
		output(t, ns.job(t, python, "-m", "kvd.index", data, index), env...)
		read := func() { output(t, ns.job(t, python, "testdata/tar_samples.py", data, index), env...) }
		require.Less(t, bouncedShare(t, host, len(archive), read), maxBounced)
	})
	t.Run("little locked memory", func(t *testing.T) {
		host := fabric.AddHost(fakeverbs.Rails(2)...)
		host.SetMaxPages(2 * mib / fakeverbs.PageBytes)
		useDevices(t, host)
		var m *mounted
		read := func() {
			m = ns.mount("--require-rdma")
			requireSame(t, archive, readFile(t, m.path(archiveKey)))
		}
		require.Greater(t, bouncedShare(t, host, len(archive), read), 1-maxBounced)
		require.Equal(t, 1, strings.Count(m.log(), "need an extra copy"))
	})
}

func TestSaveOverVerbs(t *testing.T) {
	host := fakeverbs.New(t).AddHost(fakeverbs.Rails(2)...)
	useDevices(t, host)
	c := ownCluster(t, 3, "--transports=verbs,tcp", "--require-rdma")
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "files", Writable: true})
	checkpoint := random(32 * mib)
	save := func() { ns.put("checkpoint", checkpoint) }
	require.Less(t, bouncedShare(t, host, len(checkpoint), save), maxBounced)
	requireSame(t, checkpoint, ns.stored("checkpoint"))
}
