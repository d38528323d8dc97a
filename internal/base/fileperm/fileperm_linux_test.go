package fileperm

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestLostACLDoesNotAdmitTheGroup(t *testing.T) {
	f, err := os.Create(filepath.Join(t.TempDir(), "file"))
	require.NoError(t, err)
	defer func() { require.NoError(t, f.Close()) }()
	require.NoError(t, f.Chmod(0o660))
	p, err := Read(f)
	require.NoError(t, err)
	for want, acl := range map[fs.FileMode][]byte{0o660: nil, 0o600: []byte("the kernel rejects this")} {
		p.acl = acl
		require.NoError(t, p.Apply(f))
		info, err := f.Stat()
		require.NoError(t, err)
		require.Equal(t, want, info.Mode())
	}
}
