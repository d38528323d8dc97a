package auth

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

func TestRootTokenFromWindows(t *testing.T) {
	file := filepath.Join(t.TempDir(), "root.token")
	require.NoError(t, os.WriteFile(file, []byte("\uFEFF"+tokenOf(meta.RootTokenID, "x")+"\r\n"), 0o600))
	token, err := Config{RootTokenFile: file}.loadRootToken()
	require.NoError(t, err)
	require.True(t, Principal{Token: token}.IsOperator())
}
