package cliflags

import (
	"log/slog"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// runWithFlags runs a command that has a flag of each kind.
func runWithFlags(args ...string) (*cobra.Command, *Credentials, error) {
	root := &cobra.Command{SilenceErrors: true, SilenceUsage: true}
	root.SetFlagErrorFunc(FlagError)
	credentials := new(Credentials)
	credentials.Define(root.PersistentFlags())
	EndpointsVar(root.PersistentFlags(), new([]string), "")

	cmd := &cobra.Command{Use: "run", Run: func(*cobra.Command, []string) {}}
	fs := cmd.Flags()
	fs.Duration("ttl", 0, "")
	fs.Uint32("shards", 0, "")
	fs.String("zone", "", "")
	fs.StringSlice("transports", []string{"shm"}, "")
	fs.StringSlice("write-dir", nil, "")
	fs.StringArray("metadata", nil, "")
	fs.UintSlice("nodes", nil, "")
	root.AddCommand(cmd)
	UseParsers(root)
	root.SetArgs(append([]string{"run"}, args...))
	return cmd, credentials, root.Execute()
}

func TestFlagsUseTheParsers(t *testing.T) {
	t.Setenv("HOME", "/home/me")
	for _, c := range []struct {
		flag   string
		values []string
		want   string
	}{
		{flag: "ttl", values: []string{"1d"}, want: "24h0m0s"},
		{flag: "tls", values: []string{"Yes"}, want: "true"},
		{flag: "shards", values: []string{"010"}, want: "10"},
		{flag: "shards", values: []string{"0x10"}, want: "16"},
		{flag: "zone", values: []string{"~/a"}, want: "~/a"},
		{flag: "token-file", values: []string{"~/a"}, want: "/home/me/a"},
		{flag: "endpoints", values: []string{"a:1, b:1\nc:1 d:1", "e:1"}, want: "[a:1,b:1,c:1,d:1,e:1]"},
		{flag: "transports", values: []string{"tcp", "verbs"}, want: "[tcp,verbs]"},
		{flag: "write-dir", values: []string{"~/a b, /c\n/d"}, want: "[/home/me/a b,/c,/d]"},
		{flag: "metadata", values: []string{"a=b, c"}, want: `["a=b, c"]`},
		{flag: "nodes", values: []string{"1, 2", "3"}, want: "[1,2,3]"},
	} {
		var args []string
		for _, value := range c.values {
			args = append(args, "--"+c.flag+"="+value)
		}
		cmd, _, err := runWithFlags(args...)
		require.NoError(t, err, args)
		require.Equal(t, c.want, cmd.Flag(c.flag).Value.String(), args)
	}
}

func TestVariablesUseTheParsers(t *testing.T) {
	t.Setenv("HOME", "/home/me")
	t.Setenv("KVD_ENDPOINTS", "a:1, b:1\r\n")
	t.Setenv("KVD_TOKEN_FILE", "~/token\r")
	t.Setenv("KVD_TLS", "true")
	cmd, credentials, err := runWithFlags()
	require.NoError(t, err)
	require.Equal(t, "[a:1,b:1]", cmd.Flag("endpoints").Value.String())
	require.NoError(t, credentials.Load(slog.New(slog.DiscardHandler)))
	var cfg core.Config
	credentials.Apply(&cfg)
	require.NotNil(t, cfg.TLS)
	require.Equal(t, "/home/me/token", cfg.TokenFile)

	t.Setenv("KVD_TLS", "required")
	_, _, err = runWithFlags()
	require.ErrorAs(t, err, new(UsageError))
	require.ErrorContains(t, err, `KVD_TLS="required": expected true or false`)

	cmd, _, err = runWithFlags("--tls=false", "--endpoints=c:1")
	require.NoError(t, err, "a flag overrides its variable")
	require.Equal(t, "[c:1]", cmd.Flag("endpoints").Value.String())
}

func TestHelpOmitsDefaultsOfZero(t *testing.T) {
	cmd, _, err := runWithFlags()
	require.NoError(t, err)
	help := cmd.LocalFlags().FlagUsages()
	require.Contains(t, help, "(default [shm])")
	require.NotContains(t, help, "(default 0s)")
	require.NotContains(t, help, "(default [])")
}
