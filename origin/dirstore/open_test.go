package dirstore

import (
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
)

// modesUnder returns the permissions of everything below dir, by relative path.
func modesUnder(t *testing.T, dir string) map[string]fs.FileMode {
	modes := map[string]fs.FileMode{}
	require.NoError(t, filepath.Walk(dir, func(name string, info fs.FileInfo, err error) error {
		if err == nil && name != dir {
			modes[name[len(dir)+1:]] = info.Mode().Perm()
		}
		return err
	}))
	return modes
}

func TestOriginReplacedByLink(t *testing.T) {
	for name, test := range map[string]struct{ store, path, link, target string }{
		"origin":          {path: "alice/data", link: "alice/data", target: "../bob/data"},
		"origin's parent": {path: "alice/data", link: "alice", target: "bob"},
		"store":           {store: "alice/data", link: "alice/data", target: "../bob/data"},
		"store's parent":  {store: "alice/data", link: "alice", target: "bob"},
	} {
		t.Run(name, func(t *testing.T) {
			ctx := t.Context()
			_, dir := tree(t, "alice/data/key", "bob/data/key")
			store := New(filepath.Join(dir, test.store))
			running := driverOf(t, store, test.path)
			require.Equal(t, []string{"key"}, listKeys(t, wrapDriver(t, running), "", ""))
			before := modesUnder(t, dir+"/bob")

			link := filepath.Join(dir, test.link)
			if test.store != "" {
				require.NoError(t, os.Chmod(filepath.Dir(link), 0o770))
			}
			require.NoError(t, os.RemoveAll(link))
			require.NoError(t, os.Symlink(test.target, link))

			restarted := driverOf(t, store, test.path)
			for _, d := range []origin.Driver{running, restarted} {
				_, _, err := d.Read(ctx, origin.Range{Key: "key", Length: 1})
				require.ErrorIs(t, err, errLinkInPath)
				_, err = d.List(ctx, origin.Query{})
				require.ErrorIs(t, err, errLinkInPath)
				_, err = d.CreateUpload(ctx, origin.Write{Key: "key"})
				require.ErrorIs(t, err, errLinkInPath)
				require.ErrorIs(t, d.Delete(ctx, origin.Write{Key: "key", Replaces: ""}), errLinkInPath)
				require.ErrorIs(t, d.Prepare(ctx), errLinkInPath)
			}
			require.Equal(t, before, modesUnder(t, dir+"/bob"))
			require.Equal(t, []string{"key"}, listKeys(t, open(t, store.Unconfined(), test.path), "", ""))
		})
	}
}

func TestOriginReplacedWhileItIsOpened(t *testing.T) {
	_, dir := tree(t, "alice/key", "bob/key")
	fd, err := openDir(dir, "alice")
	require.NoError(t, err)
	defer unix.Close(fd)
	require.NoError(t, os.Rename(dir+"/alice", dir+"/old"))
	require.NoError(t, os.Symlink("bob", dir+"/alice"))
	_, err = reopenAsRoot(fd, dir+"/alice")
	require.ErrorIs(t, err, errReplaced)
}

func TestRenameWidensAccess(t *testing.T) {
	for name, test := range map[string]struct {
		parent, child unix.Stat_t
		want          bool
	}{
		"home":           {parent: unix.Stat_t{Mode: 0o755}, child: unix.Stat_t{Mode: 0o700}, want: false},
		"sticky":         {parent: unix.Stat_t{Mode: 0o1777}, child: unix.Stat_t{Mode: 0o700}, want: false},
		"team's tree":    {parent: unix.Stat_t{Mode: 0o2775}, child: unix.Stat_t{Mode: 0o2770}, want: false},
		"public tree":    {parent: unix.Stat_t{Mode: 0o777}, child: unix.Stat_t{Mode: 0o777}, want: false},
		"public parent":  {parent: unix.Stat_t{Mode: 0o777}, child: unix.Stat_t{Mode: 0o770}, want: true},
		"readable child": {parent: unix.Stat_t{Mode: 0o775}, child: unix.Stat_t{Mode: 0o755}, want: true},
		"another group":  {parent: unix.Stat_t{Mode: 0o770}, child: unix.Stat_t{Mode: 0o770, Gid: 1}, want: true},
	} {
		require.Equal(t, test.want, renameWidensAccess(&test.parent, &test.child), name)
	}
}

func TestOriginReplacedByRename(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root can create another user's directory")
	}
	_, dir := tree(t, "users/alice/data/key", "users/bob/data/key")
	require.NoError(t, os.Chmod(dir+"/users", 0o777))
	require.NoError(t, os.Chmod(dir+"/users/bob", 0o700))
	require.NoError(t, os.Chown(dir+"/users/bob", 1234, 1234))
	d := driverOf(t, New(dir), "users/alice/data")
	_, err := d.Stat(t.Context(), "key")
	require.NoError(t, err)

	require.NoError(t, os.RemoveAll(dir+"/users/alice"))
	require.NoError(t, os.Rename(dir+"/users/bob", dir+"/users/alice"))
	_, err = d.Stat(t.Context(), "key")
	require.ErrorIs(t, err, errSharedParent)
	_, err = d.List(t.Context(), origin.Query{})
	require.ErrorIs(t, err, errSharedParent)
	_, err = d.CreateUpload(t.Context(), origin.Write{Key: "key"})
	require.ErrorIs(t, err, errSharedParent)

	require.NoError(t, os.Chmod(dir+"/users", 0o777|fs.ModeSticky))
	_, err = d.Stat(t.Context(), "key")
	require.NoError(t, err)
}

func TestStoreBehindTrustedLinks(t *testing.T) {
	_, dir := tree(t, "disk/data/key", "links/file")
	require.NoError(t, os.Symlink(dir+"/links/relative", dir+"/absolute"))
	require.NoError(t, os.Symlink("../disk", dir+"/links/relative"))
	require.NoError(t, os.Symlink("loop", dir+"/loop"))
	require.ErrorIs(t, open(t, New(dir+"/loop"), "").Check(t.Context()), origin.ErrMisconfigured)

	o := open(t, New(dir+"/absolute"), "data")
	require.NoError(t, o.CheckWritable(t.Context()))
	require.Equal(t, []string{"key"}, listKeys(t, o, "", ""))

	if os.Geteuid() == 0 {
		require.NoError(t, os.Chown(dir+"/links", 1234, -1))
	} else {
		require.NoError(t, os.Chmod(dir+"/links", 0o707))
	}
	_, err := o.Stat(t.Context(), "key")
	require.ErrorIs(t, err, errLinkInPath, "a trusted link leads to another that is not")
}

func TestUploadIsPrivateUntilItIsComplete(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0))
	for _, direct := range []bool{false, true} {
		o, dir := tree(t, "private/old")
		d := driverOf(t, New(dir), "")
		d.direct = direct
		if direct {
			o.UseWithoutCluster()
		}
		w := origin.Write{Key: "private/new", ID: "1"}
		u, err := o.CreateUpload(t.Context(), w)
		require.NoError(t, err)
		part, err := o.PutPart(t.Context(), u, origin.Part{Number: 1}, []byte("secret"))
		require.NoError(t, err)
		parent := filepath.Dir(d.tempName(u.ID))
		require.EqualValues(t, 0o700, modesUnder(t, dir)[parent])
		require.Equal(t, []string{"private/old"}, listKeys(t, o, "", ""))

		_, err = o.Complete(t.Context(), w, u, []origin.Part{part})
		require.NoError(t, err)
		modes := modesUnder(t, dir)
		require.EqualValues(t, 0o666, modes[w.Key], "a user's file follows the umask")
		require.NotContains(t, modes, parent)
	}
}
