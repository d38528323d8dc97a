package cliflags

import (
	"net/netip"
	"reflect"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma/verbs"
	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

func TestEverySettingHasAFlag(t *testing.T) {
	p := verbs.Provider{}
	fs := pflag.NewFlagSet("test", pflag.ContinueOnError)
	DefineRDMA(fs, &p)
	require.NoError(t, fs.Parse([]string{
		"--rdma-devices=mlx5_*,rxe0", "--rdma-deny-devices=mlx5_3", "--rdma-port=2", "--rdma-gid-index=0,3",
		"--rdma-gid-address=10.0.0.1,::ffff:10.0.0.2", "--rdma-gid-address=fd00::1",
		"--rdma-pkey=0x8001", "--rdma-max-mtu=1024", "--rdma-max-read-depth=16", "--rdma-traffic-class=0x68",
		"--rdma-service-level=3",
		"--rdma-timeout=15", "--rdma-retry=5", "--rdma-cm-port=7402", "--rdma-max-queue-pairs=64",
	}))
	require.NoError(t, p.Validate())
	want := verbs.Provider{
		Devices:     []string{"mlx5_*", "rxe0"},
		DenyDevices: []string{"mlx5_3"},
		Port:        2,
		GIDIndexes:  []int{0, 3},
		GIDAddresses: []netip.Addr{
			netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.0.2"), netip.MustParseAddr("fd00::1"),
		},
		PKey:          0x8001,
		MaxMTU:        1024,
		MaxReadDepth:  16,
		TrafficClass:  0x68,
		ServiceLevel:  3,
		Timeout:       15,
		Retry:         5,
		CMPort:        7402,
		MaxQueuePairs: 64,
	}
	require.Equal(t, want, p)
	// PreferAddress has no flag, because kvd derives it from its advertised address. The others
	// affect only clients, or are for tests.
	without := map[string]bool{
		"AcceptTimeout": true, "RescanInterval": true,
		"PreferAddress": true, "QueueDepth": true, "MaxInFlight": true, "SpinTime": true, "ReadTimeout": true,
	}
	v := reflect.ValueOf(p)
	for i := range v.NumField() {
		if name := v.Type().Field(i).Name; !without[name] {
			require.False(t, v.Field(i).IsZero(), "no flag sets %s", name)
		}
	}
	fs.VisitAll(func(f *pflag.Flag) {
		require.True(t, strings.HasPrefix(f.Name, RDMAPrefix))
		require.True(t, f.Changed, "the test does not cover %s", f.Name)
		// Each flag must be able to parse the output of its own String method.
		require.NoError(t, pflagSet(f.Name, f.Value.String()), f.Name)
	})
}

func TestValidateNamesFlags(t *testing.T) {
	err := ValidateRDMA(verbs.Provider{GIDIndexes: []int{1, 2, 1}, MaxMTU: 5, Port: -1})
	for _, words := range []string{"--rdma-gid-index is [1 2 1]", "--rdma-max-mtu is 5", "--rdma-port is -1"} {
		require.ErrorContains(t, err, words)
	}
	for _, field := range []string{"GIDIndexes", "MaxMTU"} {
		require.NotContains(t, err.Error(), field)
	}
	require.NoError(t, ValidateRDMA(verbs.Provider{}))
	fs := pflag.NewFlagSet("test", pflag.ContinueOnError)
	DefineRDMA(fs, &verbs.Provider{})
	v := reflect.TypeOf(verbs.Provider{})
	for field, flag := range flagOf {
		require.NotNil(t, fs.Lookup(RDMAPrefix+flag), flag)
		_, ok := v.FieldByName(field)
		require.True(t, ok, field)
	}
	n := 0
	fs.VisitAll(func(*pflag.Flag) { n++ })
	require.Len(t, flagOf, n)
}

// pflagSet sets one flag in a new flag set.
func pflagSet(name, value string) error {
	fs := pflag.NewFlagSet("test", pflag.ContinueOnError)
	DefineRDMA(fs, &verbs.Provider{})
	return fs.Set(name, strings.Trim(value, "[]"))
}

func TestDefaults(t *testing.T) {
	p := verbs.Provider{}
	fs := pflag.NewFlagSet("test", pflag.ContinueOnError)
	DefineRDMA(fs, &p)
	require.NoError(t, fs.Parse(nil))
	require.Zero(t, p.Port+p.MaxMTU+p.Timeout+p.Retry+p.MaxQueuePairs)
	require.NoError(t, p.Validate())
}

func TestBadValues(t *testing.T) {
	for name, value := range map[string]string{
		"rdma-port": "one", "rdma-pkey": "0x18001", "rdma-gid-address": "host", "rdma-gid-index": "a",
		"rdma-timeout": "1.5",
	} {
		require.Error(t, pflagSet(name, value), "%s=%s", name, value)
	}
	require.True(t, MayBeZero("rdma-port"))
	require.False(t, MayBeZero("rdma-timeout"), "a timeout of 0 would be infinite")
	require.False(t, MayBeZero("shards"))
}

func TestTuningFlagsAreHidden(t *testing.T) {
	cmd := &cobra.Command{Use: "start"}
	DefineRDMA(cmd.Flags(), &verbs.Provider{})
	var help strings.Builder
	cmd.SetOut(&help)
	require.NoError(t, Usage(cmd))
	require.Contains(t, help.String(), "--rdma-devices")
	require.NotContains(t, help.String(), "--rdma-retry")
	require.NotContains(t, Reference(cmd), "--rdma-retry")
}
