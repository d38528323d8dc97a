//go:build e2e

package mount

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/test/fakeverbs"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// useDevices gives the programs that the test starts from now on the RDMA devices of a host.
func useDevices(t *testing.T, host *fakeverbs.Host) {
	for _, variable := range host.Env() {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(name, value)
	}
}

func TestReadOverVerbs(t *testing.T) {
	fabric := fakeverbs.New(t)
	useDevices(t, fabric.AddHost(fakeverbs.Rails(2)...))
	c := ownCluster(t, 1, "--transports=verbs,tcp", "--require-rdma")
	content := random(8 * mib)
	writeFile(t, filepath.Join(c.origin, "file"), content)
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "files"})
	host := fabric.AddHost(fakeverbs.Rails(2)...)
	useDevices(t, host)

	// The first read may come before the node has registered its memory. Each attempt needs a new
	// mount, since the kernel keeps what it has read.
	testutil.Eventually(t, "the whole file crosses the fabric", func() bool {
		before := host.Counters().ReadBytes
		requireSame(t, content, readFile(t, ns.mount("--require-rdma").path("file")))
		return host.Counters().ReadBytes-before >= int64(len(content))
	})
	t.Logf("%+v", host.Counters())
}
