//go:build e2e

package mount

import (
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/test/s3test"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// Programs take a failed lookup for a missing file, so it must wait while credentials are renewed.
func TestCallsWaitForExpiredCredentials(t *testing.T) {
	testutil.Slow(t)
	keys := []string{"a/1", "b/2", "last.ckpt", "private/3"}
	check := func(t *testing.T, m *mounted, server *s3test.Server, kvctl func(...string) (string, error)) {
		server.SetFaults(s3test.Faults{DenyPrefix: "private/"})
		_, err := os.ReadDir(m.path("private"))
		require.ErrorIs(t, err, syscall.EACCES)

		server.SetFaults(s3test.Faults{Failure: s3test.Expired})
		var found strings.Builder
		walk := exec.Command("bash", "-c", `cd "$0" && test -e last.ckpt && find * -type f | sort`, m.dir)
		walk.Stdout = &found
		require.NoError(t, walk.Start())
		testutil.Eventually(t, "health names the cause", func() bool {
			out, _ := kvctl("cluster", "health") // its status is not zero
			return strings.Contains(out, "ExpiredToken")
		})
		server.SetFaults(s3test.Faults{})
		require.NoError(t, walk.Wait())
		require.Equal(t, keys, strings.Fields(found.String()))
	}
	t.Run("cluster", func(t *testing.T) {
		b := newBucketFixture(t, keys...)
		ns := b.startCluster().namespace(t, admin.NamespaceSpec{Origin: "s3"})
		check(t, ns.mount(), b.server, ns.run)
	})
	for name, args := range map[string][]string{"embedded": nil, "embedded and writable": {"--writable"}} {
		t.Run(name, func(t *testing.T) {
			b := newBucket(t)
			for _, key := range keys {
				b.Put(key, nil)
			}
			m := b.mount("", args...)
			check(t, m, b.server, m.kvctl)
		})
	}
}
