package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// A shell runs kvctl against a cluster of one node. That serves s3://b, which has data/a.
type shell struct {
	t        *testing.T
	endpoint string
	bucket   *s3test.Memory
}

type shellResult struct {
	stdout, stderr string
	err            error
}

func withShell(t *testing.T, f func(*testing.T, shell)) {
	servertest.Virtual(t, func(t *testing.T) {
		var bucket s3test.Memory
		bucket.Put("data/a", []byte("sample"))
		c := servertest.Start(t, 1, 1, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, bucket.Store("b", nil))
		})
		f(t, shell{t: t, endpoint: c.Configs[0].Join[0], bucket: &bucket})
	})
}

// pipe runs a command line with the given standard input.
func (sh shell) pipe(stdin, line string) shellResult {
	var stdout, stderr strings.Builder
	root := newRootWith(&settings{dialer: servertest.Dial})
	root.SetIn(strings.NewReader(stdin))
	root.SetOut(&stdout)
	root.SetErr(&stderr)
	root.SetArgs(strings.Fields("--transport=grpc --endpoints=" + sh.endpoint + " " + line))
	err := execute(sh.t.Context(), root)
	return shellResult{stdout: stdout.String(), stderr: stderr.String(), err: err}
}

func (sh shell) try(line string) shellResult { return sh.pipe("", line) }

// run returns the standard output of a command line that must succeed.
func (sh shell) run(line string) string {
	sh.t.Helper()
	r := sh.try(line)
	require.NoError(sh.t, r.err, line)
	return r.stdout
}
