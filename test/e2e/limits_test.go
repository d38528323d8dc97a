//go:build e2e

package e2e

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestInputBeyondALimit checks that the programs refuse oversized input without reading it. They run with too
// little memory and CPU time to do otherwise.
func TestInputBeyondALimit(t *testing.T) {
	if os.Getenv("KVD_E2E_RACE") == "1" {
		t.Skip("the race detector needs more memory than the cap allows")
	}
	const (
		maxOutput = 1000 // bytes
		fileLimit = "limit of 4 MiB"
		repeated  = "is already set on line 1"
	)
	caps := []string{"--data=536870912", "--cpu=5", "--core=0", "--"} // 512 MiB and five seconds

	dir := tempDir(t)
	write := func(name, text string, size int64) string {
		path := filepath.Join(dir, name)
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		require.NoError(t, os.Truncate(path, max(size, int64(len(text))))) // the rest is a hole
		return path
	}
	large := write("large", "", 6<<30)
	huge := write("huge", "", 6<<40)
	repeatingSetup := write("setup.yaml", strings.Repeat("namespaces: []\n", 3000), 0)
	repeatingConfig := write("kvd.yaml", strings.Repeat("shards: 4\n", 3000), 0)
	bucket := tempDir(t)

	// No cluster is needed, because each command fails before it uses one.
	kvctl := []string{kvctlBin, "--endpoints", freeAddr(t)}
	kvd := []string{
		kvdBin, "start", "--data-dir", filepath.Join(dir, "data"),
		"--listen", freeAddr(t), "--http-listen", "off", "--log-level", "error",
	}
	for name, c := range map[string]struct {
		program, args []string
		want          string
	}{
		"kvctl token":        {program: kvctl, args: []string{"get", "k", "--token-file", large}, want: fileLimit},
		"kvctl CA":           {program: kvctl, args: []string{"get", "k", "--ca", large}, want: fileLimit},
		"kvctl apply":        {program: kvctl, args: []string{"apply", large}, want: fileLimit},
		"kvctl repeated key": {program: kvctl, args: []string{"apply", repeatingSetup}, want: repeated},
		"kvd config":         {program: kvd, args: []string{"--config", large}, want: fileLimit},
		"kvd repeated key":   {program: kvd, args: []string{"--config", repeatingConfig}, want: repeated},
		"kvd token": {
			program: kvd,
			args:    slices.Concat(creds.NodeArgs(), []string{"--auth-root-token-file", large}),
			want:    fileLimit,
		},
		"kvd CA": {
			program: kvd,
			args:    slices.Concat(creds.NodeArgs(), []string{"--tls-peer-ca", large}),
			want:    fileLimit,
		},
		"kvctl put": {
			program: []string{kvctlBin},
			args:    []string{"put", "file://" + bucket + "/model", "--file", huge},
			want:    "limit of 5 TiB",
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := command{bin: "prlimit", args: slices.Concat(caps, c.program, c.args)}.run(t)
			require.Less(t, len(r.text()), maxOutput, "the output begins with %.2000s", r.text())
			require.Positive(t, r.code, "a cap has ended the program, or it has succeeded: %s", r.text())
			require.Contains(t, r.stderr, c.want)
		})
	}
	require.NoFileExists(t, filepath.Join(bucket, "model"))
}
