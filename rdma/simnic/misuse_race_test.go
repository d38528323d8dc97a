//go:build race

package simnic

import (
	"errors"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"
)

// The race detector must report access to the buffer of an in-flight READ. The race runs in a
// subprocess because it would fail this test.
func TestMisuseIsARace(t *testing.T) {
	child := exec.Command(os.Args[0])
	child.Env = append(os.Environ(), misuseEnv+"=1")
	out, err := child.CombinedOutput()
	var exit *exec.ExitError
	require.True(t, errors.As(err, &exit), "the child ended with %v: %s", err, out)
	require.Contains(t, string(out), "DATA RACE")
}
