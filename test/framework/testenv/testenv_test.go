package testenv

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// printEnv makes the test binary print its environment instead of running tests.
const printEnv = "KVD_TEST_PRINT_ENVIRONMENT"

func TestMain(m *testing.M) {
	if os.Getenv(printEnv) != "" {
		fmt.Print(strings.Join(os.Environ(), "\x00"))
		return
	}
	m.Run()
}

// seenByTests returns the environment that tests see if their binary is started with env.
func seenByTests(t *testing.T, env ...string) []string {
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(env, printEnv+"=1")
	out, err := cmd.Output()
	require.NoError(t, err)
	return strings.Split(string(out), "\x00")
}

func TestInheritedVariables(t *testing.T) {
	for _, tc := range []struct {
		name      string
		pair      string
		inherited bool
	}{
		{name: "cluster", pair: "KVD_ENDPOINTS=production:7400"},
		{name: "credentials", pair: "AWS_PROFILE=production"},
		{name: "proxy", pair: "https_proxy=http://proxy"},
		{name: "home", pair: "HOME=/home/caller"},
		{name: "setting of the tests", pair: "KVD_SEED=42", inherited: true},
		{name: "unlisted", pair: "PATH=/opt/bin", inherited: true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			require.Equal(t, tc.inherited, slices.Contains(seenByTests(t, tc.pair), tc.pair))
		})
	}
}

func TestChildKeepsWhatItsTestSets(t *testing.T) {
	t.Setenv("KVD_ENDPOINTS", "test:7400")
	require.Contains(t, seenByTests(t, os.Environ()...), "KVD_ENDPOINTS=test:7400")
}

func TestGoCommandKeepsItsCaches(t *testing.T) {
	caches := func(env []string) string {
		cmd := exec.Command("go", "env", "GOCACHE", "GOMODCACHE")
		cmd.Env = env
		out, err := cmd.Output()
		require.NoError(t, err)
		return string(out)
	}
	require.Equal(t, caches(Original()), caches(os.Environ()))
}
