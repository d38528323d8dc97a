package main

import (
	"bytes"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/test/framework/s3test"
	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

func load(t *testing.T, args []string, env []string, yaml string) (*startSettings, []string, error) {
	s := &startSettings{}
	cmd := &cobra.Command{}
	fs := cmd.Flags()
	s.define(fs)
	cliflags.UseParsers(cmd)
	require.NoError(t, fs.Parse(args))
	file := ""
	if yaml != "" {
		file = filepath.Join(t.TempDir(), "kvd.yaml")
		require.NoError(t, os.WriteFile(file, []byte(yaml), 0o600))
	}
	unknown, err := loadSettings(fs, file, env)
	return s, unknown, err
}

// Flags override the environment, which overrides the file, which overrides defaults.
func TestPrecedence(t *testing.T) {
	yaml := "bootstrap-expect: 1\narena-size: 1MiB\ntick: 1s\nshards: 5\n"
	env := []string{"KVD_ARENA_SIZE=2MiB", "KVD_TICK=2s", "HOME=/x"}
	s, unknown, err := load(t, []string{"--tick", "3s"}, env, yaml)
	require.NoError(t, err)
	require.Empty(t, unknown)
	require.Equal(t, 1, s.BootstrapExpect)
	require.Equal(t, uint32(5), s.Shards)
	require.Equal(t, uint64(2<<20), s.sizes.Arena)
	require.Equal(t, 3*time.Second, s.TickInterval)
	require.Equal(t, uint32(3), s.Replication)
}

func TestLists(t *testing.T) {
	yaml := "join:\n  - a:1\n  - b:1\ntransports: tcp\nhuge-pages: true\n"
	s, _, err := load(t, nil, nil, yaml)
	require.NoError(t, err)
	require.Equal(t, []string{"a:1", "b:1"}, s.Join)
	require.Equal(t, []string{"tcp"}, s.transports)
	require.True(t, s.HugePages)
}

// Nested settings behave like their flat equivalents, including in error messages.
func TestSections(t *testing.T) {
	s, _, err := load(t,
		[]string{"--tcp-advertise", "host"}, nil, "tcp:\n  listen: 10.0.0.1:7401\n  advertise: other\nshm:\n  uids: [1, 2]\n")
	require.NoError(t, err)
	require.Equal(t, "10.0.0.1:7401", s.tcpListen)
	require.Equal(t, "host", s.tcpAdvertise, "the flag takes precedence")
	require.Equal(t, []string{"1", "2"}, s.shmUIDs)
	for yaml, want := range map[string]string{
		"tcp:\n  listne: a\n":              `kvd.yaml:2: unknown setting "tcp-listne"`,
		"tcp-listen: a\ntcp:\n  listen: b": "kvd.yaml:3: tcp-listen",
		"tcp:\n  listen:\n    a: b\n":      "scalar",
		"tcp: 7\n":                         "tcp: expected a mapping",
		"arena-size:\n  a: b\n":            "scalar",
	} {
		_, _, err := load(t, nil, nil, yaml)
		require.ErrorContains(t, err, want, yaml)
	}
}

func TestEmptyFile(t *testing.T) {
	for _, yaml := range []string{"\n", "# nothing\n", "---\n", "{}\n"} {
		_, _, err := load(t, nil, nil, yaml)
		require.NoError(t, err, "%q", yaml)
	}
}

func TestUnknownEnvironmentVariable(t *testing.T) {
	_, unknown, err := load(t, nil, []string{"KVD_SERVICE_HOST=10.0.0.1", "KVD_CONFIG=/x", "KVD_SHARDS=3"}, "")
	require.NoError(t, err)
	require.Equal(t, []string{"KVD_SERVICE_HOST"}, unknown)
}

func TestErrorsNameTheVariable(t *testing.T) {
	_, _, err := load(t, nil, []string{"KVD_SHARDS=many"}, "")
	require.ErrorContains(t, err, `KVD_SHARDS="many"`)
	require.Equal(t, exitUsage, exitCode(err))
}

func TestErrorsNameTheFileAndLine(t *testing.T) {
	for _, tc := range []struct {
		name, yaml string
		line       int
		words      string
	}{
		{name: "unknown key", yaml: "bootstrap-expect: 1\nlissen: 127.0.0.1:1\n", line: 2, words: `unknown setting "lissen"`},
		{name: "misspelled key", yaml: "bootstrap_expect: 1\n", line: 1, words: `did you mean "bootstrap-expect"?`},
		{name: "duplicate", yaml: "tick: 1s\n\ntick: 2s\n", line: 3, words: `"tick" is already set on line 1`},
		{name: "wrong type", yaml: "bootstrap-expect: one\n", line: 1, words: `bootstrap-expect: "one"`},
		{name: "wrong size", yaml: "# sizes\narena-size: huge\n", line: 2, words: "arena-size"},
		{name: "wrong duration", yaml: "tick: 5\n", line: 1, words: "tick"},
		{name: "wrong bool", yaml: "bootstrap: perhaps\n", line: 1, words: "bootstrap"},
		{name: "nested", yaml: "net:\n  cert: x\n", line: 1, words: "net"},
		{
			name:  "invalid value in a section",
			yaml:  "bootstrap-expect: 1\nrdma:\n  devices: [rxe0]\n  retry: often\n",
			line:  4,
			words: `rdma-retry: "often"`,
		},
		{
			name:  "unknown key in a section",
			yaml:  "bootstrap-expect: 1\ntcp:\n  lissen: x\n",
			line:  3,
			words: `unknown setting "tcp-lissen"`,
		},
		{name: "nested value", yaml: "bootstrap-expect: 1\nlisten:\n  host: x\n", line: 3, words: "scalar"},
		{name: "a list", yaml: "- bootstrap-expect: 1\n", line: 1, words: "mapping"},
		{name: "invalid YAML", yaml: "bootstrap-expect: [1\n", line: 0},
		{
			name:  "two documents",
			yaml:  "bootstrap-expect: 1\n---\nbootstrap-expect: 2\n",
			line:  0,
			words: "more than one document",
		},
		{name: "config in config", yaml: "config: other.yaml\n", line: 1, words: `unknown setting "config"`},
		{name: "map for a list", yaml: "join:\n  a: b\n", words: "scalar"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, _, err := load(t, nil, nil, tc.yaml)
			require.Equal(t, exitUsage, exitCode(err))
			require.ErrorContains(t, err, tc.words)
			place := "kvd.yaml"
			if tc.line > 0 {
				place = fmt.Sprintf("kvd.yaml:%d:", tc.line)
			}
			require.ErrorContains(t, err, place)
		})
	}
}

func TestMissingFile(t *testing.T) {
	fs := pflag.NewFlagSet("start", pflag.ContinueOnError)
	(&startSettings{}).define(fs)
	_, err := loadSettings(fs, "/does/not/exist.yaml", nil)
	require.Equal(t, exitUsage, exitCode(err))
}

// An explicit 0 is rejected rather than replaced by the default.
func TestRejectZeros(t *testing.T) {
	for _, args := range [][]string{{"--shards", "0"}, {"--tick", "0s"}, {"--arena-size", "0"}, {"--election-ticks=0"}} {
		s := &startSettings{}
		fs := pflag.NewFlagSet("start", pflag.ContinueOnError)
		s.define(fs)
		require.NoError(t, fs.Parse(args))
		require.Equal(t, exitUsage, exitCode(rejectZeros(fs)), "%v", args)
	}
	fs := pflag.NewFlagSet("start", pflag.ContinueOnError)
	(&startSettings{}).define(fs)
	require.NoError(t, fs.Parse([]string{"--shards", "1"}))
	require.NoError(t, rejectZeros(fs))
}

// An explicitly empty zone or rack differs from an unset one, whether it comes from a flag, the
// environment or the configuration file.
func TestEmptyDomain(t *testing.T) {
	for name, x := range map[string]struct {
		args, env      []string
		yaml           string
		noZone, noRack bool
	}{
		"nothing":               {},
		"names":                 {args: []string{"--zone", "a", "--rack", "r"}},
		"an empty zone":         {args: []string{"--zone", ""}, noZone: true},
		"an empty rack":         {env: []string{"KVD_RACK=", "KVD_ZONE=a"}, noRack: true},
		"both":                  {yaml: "zone: ''\nrack: ''\n", noZone: true, noRack: true},
		"flag takes precedence": {args: []string{"--zone=b"}, env: []string{"KVD_ZONE="}, yaml: "zone: ''\n"},
	} {
		t.Run(name, func(t *testing.T) {
			s := &startSettings{}
			fs := pflag.NewFlagSet("start", pflag.ContinueOnError)
			s.define(fs)
			require.NoError(t, fs.Parse(append(x.args, "--data-dir", t.TempDir(), "--shm-dir", t.TempDir())))
			file := ""
			if x.yaml != "" {
				file = filepath.Join(t.TempDir(), "kvd.yaml")
				require.NoError(t, os.WriteFile(file, []byte(x.yaml), 0o600))
			}
			_, err := loadSettings(fs, file, x.env)
			require.NoError(t, err)
			s.readDomains(fs)
			cfg, err := s.config(slog.New(slog.DiscardHandler))
			require.NoError(t, err)
			require.Equal(t, []bool{x.noZone, x.noRack}, []bool{cfg.NoZone, cfg.NoRack})
		})
	}
}

// A snapshot rate of 0 is valid and disables the limit.
func TestNoSnapshotLimit(t *testing.T) {
	for value, want := range map[string]int64{"": 0, "0": -1, "1MiB": 1 << 20} {
		s := &startSettings{}
		fs := pflag.NewFlagSet("start", pflag.ContinueOnError)
		s.define(fs)
		args := []string{"--data-dir", t.TempDir(), "--shm-dir", t.TempDir()}
		if value != "" {
			args = append(args, "--snapshot-rate", value)
		}
		require.NoError(t, fs.Parse(args))
		require.NoError(t, rejectZeros(fs))
		s.readSnapshotRate(fs)
		cfg, err := s.config(slog.New(slog.DiscardHandler))
		require.NoError(t, err)
		require.Equal(t, want, cfg.SnapshotRate)
	}
}

func TestStateIsInAStore(t *testing.T) {
	for state, valid := range map[string]bool{"file:///data/state": true, "file:///other": false, "data/state": false} {
		args := []string{
			"--data-dir", t.TempDir(), "--shm-dir", t.TempDir(), "--store", "file:///data", "--state", state,
		}
		s, _, err := load(t, args, nil, "")
		require.NoError(t, err)
		_, err = s.config(slog.New(slog.DiscardHandler))
		require.Equal(t, valid, err == nil, "%s: %v", state, err)
	}
}

func TestNodeLogsTheMessagesOfItsStores(t *testing.T) {
	bucket := s3test.Start(map[string]s3test.Bucket{"bucket": &s3test.Memory{}})
	defer bucket.Close()
	bucket.SetFaults(s3test.Faults{Failure: s3test.Echo})
	args := []string{"--data-dir", t.TempDir(), "--shm-dir", t.TempDir(), "--store", bucket.BucketURL("bucket")}
	s, _, err := load(t, args, nil, "")
	require.NoError(t, err)
	var log strings.Builder
	cfg, err := s.config(slog.New(slog.NewTextHandler(&log, nil)))
	require.NoError(t, err)
	driver, err := cfg.Stores[0].Open("")
	require.NoError(t, err)
	for range logutil.Burst + 1 {
		_, err = driver.Stat(t.Context(), "key")
		require.ErrorContains(t, err, s3test.EchoRequestID)
		require.NotContains(t, err.Error(), s3test.EchoReason)
	}
	require.Equal(t, logutil.Burst, strings.Count(log.String(), s3test.EchoReason))
	require.NoError(t, driver.Close())
}

// traced is an error that prints a stack trace for %+v, as Pebble's errors do.
type traced struct{}

func (traced) Error() string { return "plain" }
func (traced) Format(f fmt.State, verb rune) {
	if f.Flag('+') {
		_, _ = fmt.Fprint(f, "goroutine 1 [running]")
		return
	}
	_, _ = fmt.Fprint(f, "plain")
}

func TestLogHasNoStackTraces(t *testing.T) {
	var out bytes.Buffer
	log := slog.New(slog.NewTextHandler(&out, &slog.HandlerOptions{ReplaceAttr: logutil.PlainErrors}))
	log.Error("x", "err", traced{})
	require.Contains(t, out.String(), "err=plain")
	require.NotContains(t, out.String(), "goroutine")
}
