package dirstore

import (
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
)

func TestDirKeepsModes(t *testing.T) {
	for _, test := range []struct {
		name                   string
		replaced, source, want fs.FileMode // zero if there is no such file
	}{
		{name: "private", replaced: 0o600, source: 0, want: 0o600},
		{name: "shared", replaced: 0o666, source: 0, want: 0o666},
		{name: "read-only", replaced: 0o400, source: 0, want: 0o400},
		{name: "set-user-ID", replaced: 0o755 | fs.ModeSetuid, source: 0, want: 0o755},
		{name: "copy", replaced: 0, source: 0o750, want: 0o750},
		{name: "temporary over private", replaced: 0o600, source: 0o644, want: 0o600},
		{name: "temporary over shared", replaced: 0o664, source: 0o644, want: 0o664},
		{name: "private over public", replaced: 0o644, source: 0o600, want: 0o600},
		{name: "script over file", replaced: 0o644, source: 0o755, want: 0o755},
	} {
		t.Run(test.name, func(t *testing.T) {
			o, dir := tree(t, "mounted")
			for key, mode := range map[string]fs.FileMode{"key": test.replaced, "source": test.source} {
				if mode != 0 {
					require.NoError(t, os.WriteFile(filepath.Join(dir, key), nil, 0o600))
					require.NoError(t, os.Chmod(filepath.Join(dir, key), mode))
				}
			}
			modeOf := func(name string) fs.FileMode {
				info, err := os.Stat(filepath.Join(dir, name))
				require.NoError(t, err)
				return info.Mode()
			}
			w := origin.Write{Key: "key", ID: "1", Source: "source", Approve: func(origin.Object, string) error { return nil }}
			u, err := o.CreateUpload(t.Context(), w)
			require.NoError(t, err)
			require.Zero(t, modeOf(origin.UploadDir+"/"+u.ID+"/data")&^(test.want|0o600), "the upload is not private")
			part, err := o.PutPart(t.Context(), u, origin.Part{Number: 1}, []byte("parts"))
			require.NoError(t, err)
			_, err = o.Complete(t.Context(), w, u, []origin.Part{part})
			require.NoError(t, err)
			require.Equal(t, test.want, modeOf("key"))

			w.ID = "2"
			_, err = o.Put(t.Context(), w, []byte("whole"))
			require.NoError(t, err)
			require.Equal(t, test.want, modeOf("key"))
		})
	}
}

func TestDirKeepsModesOfRenamedDirectories(t *testing.T) {
	for _, name := range []string{"key", ""} { // a file, and a directory marker
		o, dir := tree(t, "old/shared/key")
		want := map[string]fs.FileMode{"": fs.ModeDir | 0o700, "shared": fs.ModeDir | fs.ModeSticky | 0o777}
		for sub, mode := range want {
			require.NoError(t, os.Chmod(filepath.Join(dir, "old", sub), mode))
		}
		_, err := o.Put(t.Context(), origin.Write{Key: "new/shared/" + name, ID: "1", Source: "old/shared/" + name}, nil)
		require.NoError(t, err)
		for sub, mode := range want {
			info, err := os.Stat(filepath.Join(dir, "new", sub))
			require.NoError(t, err)
			require.Equal(t, mode, info.Mode())
		}
	}
}

func TestDirKeepsOwner(t *testing.T) {
	o, dir := tree(t, "key")
	name := filepath.Join(dir, "key")
	uid, gid := os.Getuid(), os.Getgid()
	if uid == 0 {
		uid, gid = 1234, 5678
	}
	require.NoError(t, os.Chown(name, uid, gid))
	approve := func(origin.Object, string) error { return nil }
	_, err := o.Put(t.Context(), origin.Write{Key: "key", ID: "1", Approve: approve}, nil)
	require.NoError(t, err)
	info, err := os.Stat(name)
	require.NoError(t, err)
	require.EqualValues(t, uid, info.Sys().(*syscall.Stat_t).Uid)
	require.EqualValues(t, gid, info.Sys().(*syscall.Stat_t).Gid)
}
