//go:build e2e

package mount

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestCommitsAtCloseAndSync(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	ns.put("f", "old")
	f := m.create("f", random(3*mib))
	requireSame(t, random(3*mib), readFile(t, m.path("f")))

	duplicate, err := syscall.Dup(int(f.Fd()))
	require.NoError(t, err)
	require.NoError(t, syscall.Close(duplicate))
	shell(t, m.dir, "true") // a child closes the descriptors that it inherits
	require.Equal(t, "old", ns.stored("f"))

	require.NoError(t, f.Sync())
	requireSame(t, random(3*mib), ns.stored("f"))
	_, err = f.WriteString("more")
	require.NoError(t, err)
	requireSame(t, random(3*mib), ns.stored("f"))
	require.NoError(t, f.Close())
	requireSame(t, random(3*mib)+"more", ns.stored("f"))

	// The shell closes a descriptor right after it opens a file for redirection.
	require.Equal(t,
		"3145732\n", shell(t, m.dir, "exec 3>&1; { stat -c %s "+ns.mount().path("f")+" >&3; echo new; } >f; : >empty"))
	require.Equal(t, "new\n", ns.stored("f"))
	require.Equal(t, "", ns.stored("empty"))
}

func TestCommitsAtCloseOfAnotherHandle(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	// write changes a file through one handle, closes it, and returns another that it has not used.
	write := func() *os.File {
		ns.put("f", "old")
		unused, err := os.OpenFile(m.path("f"), os.O_RDWR, 0)
		require.NoError(t, err)
		f, err := os.OpenFile(m.path("f"), os.O_WRONLY|os.O_APPEND, 0)
		require.NoError(t, err)
		_, err = f.WriteString(" new")
		require.NoError(t, err)
		require.NoError(t, f.Close())
		return unused
	}
	require.NoError(t, write().Close())
	require.Equal(t, "old new", ns.stored("f"))

	unused := write()
	ns.put("f", "replaced")
	require.ErrorIs(t, unused.Close(), syscall.ESTALE)
}

func TestCommitsWhileAnEqualFileIsOpenOnAnotherMount(t *testing.T) {
	ours, theirs := newNamespace(t), newNamespace(t)
	ours.put("f", "old")
	theirs.put("f", "old")
	theirs.mount().create("f", "unfinished")
	f := ours.mount().create("f", "new")
	// This keeps the release, which would commit too, from following the close.
	child := exec.Command("sleep", "infinity")
	child.ExtraFiles = []*os.File{f}
	require.NoError(t, child.Start())
	defer func() { _ = child.Process.Kill() }()
	require.NoError(t, f.Close())
	require.Equal(t, "new", ours.stored("f"))
}

func TestTruncateByPath(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount("--max-age=1h")
	writeFile(t, m.path("f"), "old")
	ns.put("f", "replaced")
	require.NoError(t, os.Truncate(m.path("f"), int64(len("old"))))
	require.Equal(t, "rep", ns.stored("f"))

	f, err := os.OpenFile(m.path("f"), os.O_WRONLY, 0)
	require.NoError(t, err)
	require.NoError(t, os.Truncate(m.path("f"), 2))
	require.Equal(t, "re", ns.stored("f"))

	_, err = f.WriteString("unfinished")
	require.NoError(t, err)
	require.NoError(t, os.Truncate(m.path("f"), 5))
	require.Equal(t, "re", ns.stored("f"))
	require.NoError(t, f.Close())
	require.Equal(t, "unfin", ns.stored("f"))
}

func TestLargeFilesNeedLittleSpool(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount("--spool-size=64KiB")
	data := random(20 * mib)

	// Like safetensors, set the size first. Like zip, go back to fill in a header.
	f := m.create("f", "")
	require.NoError(t, f.Truncate(int64(len(data))))
	_, err := f.WriteString("......" + data[6:10*mib])
	require.NoError(t, err)
	_, err = f.WriteAt([]byte(data[:6]), 0)
	require.NoError(t, err)
	_, err = f.WriteString(data[10*mib:])
	require.NoError(t, err)
	require.NoError(t, f.Close())
	requireSame(t, data, ns.stored("f"))

	shell(t, m.dir, "head -c 2M /dev/zero >>f; printf patch | dd of=f bs=1 seek=9M conv=notrunc; truncate -s 21M f")
	requireSame(t, data[:9*mib]+"patch"+data[9*mib+5:]+string(make([]byte, mib)), ns.stored("f"))
}

func TestMappingOutlivesDescriptor(t *testing.T) {
	ns := newNamespace(t)
	f := ns.mount().create("f", "old")
	mapped, err := syscall.Mmap(int(f.Fd()), 0, 3, syscall.PROT_WRITE|syscall.PROT_READ, syscall.MAP_SHARED)
	require.NoError(t, err)
	require.NoError(t, f.Close())
	copy(mapped, "one")
	require.NoError(t, unix.Msync(mapped, unix.MS_SYNC))
	require.Equal(t, "one", ns.stored("f"))
	copy(mapped, "two")
	require.NoError(t, syscall.Munmap(mapped))
	testutil.Eventually(t, "munmap commits", func() bool { return ns.stored("f") == "two" })
}

func TestWriteOnlyFileBypassesPageCache(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	writer, err := os.OpenFile(m.path("f"), os.O_WRONLY|os.O_CREATE, 0o644)
	require.NoError(t, err)
	want := []byte(random(os.Getpagesize()))
	_, err = writer.Write(want)
	require.NoError(t, err)

	other, err := os.OpenFile(m.path("f"), os.O_RDWR, 0)
	require.NoError(t, err)
	mapped, err := syscall.Mmap(int(other.Fd()), 0, len(want), syscall.PROT_WRITE|syscall.PROT_READ, syscall.MAP_SHARED)
	require.NoError(t, err)
	var resident byte
	_, _, errno := unix.Syscall(unix.SYS_MINCORE,
		uintptr(unsafe.Pointer(&mapped[0])), uintptr(len(mapped)), uintptr(unsafe.Pointer(&resident)))
	require.Zero(t, errno)
	require.Zero(t, resident&1, "the written page is cached")

	for i := 0; i < 10; i += 2 {
		copy(want[i:], "mw")
		mapped[i] = 'm'
		_, err = writer.WriteAt([]byte("w"), int64(i+1))
		require.NoError(t, err)
		got := make([]byte, len(want))
		_, err = other.ReadAt(got, 0)
		require.NoError(t, err)
		require.Equal(t, want, got)
		require.Equal(t, want, mapped)
	}
	require.NoError(t, syscall.Munmap(mapped))
	require.NoError(t, other.Close())
	require.NoError(t, writer.Close())
	requireSame(t, string(want), ns.stored("f"))
}

func TestDirectories(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount("--max-age=1ns")
	shell(t, m.dir, "mkdir -p a/b/empty; echo 1 >a/b/f; touch -d @1000.5 a/b/f; chmod 600 a/b/f")
	require.Equal(t, []string{"a/b/empty/", "a/b/f"}, ns.keys())

	open := m.create("a/open", "before")
	require.Equal(t, "b\nopen\n", shell(t, m.dir, "ls a"))
	require.NoError(t, os.Rename(m.path("a"), m.path("z")))
	_, err := open.WriteString(" after")
	require.NoError(t, err)
	require.NoError(t, open.Close())
	require.Equal(t, []string{"z/b/empty/", "z/b/f", "z/open"}, ns.keys())
	require.Equal(t, "before after", ns.stored("z/open"))
	info, err := os.Stat(ns.mount().path("z/b/f"))
	require.NoError(t, err)
	require.Equal(t, time.UnixMilli(1000_500), info.ModTime())

	require.ErrorIs(t, syscall.Rmdir(m.path("z")), syscall.ENOTEMPTY)
	shell(t, m.dir, "rmdir z/b/empty; mv z/b/f z/open")
	require.Equal(t, []string{"z/b/", "z/open"}, ns.keys())

	removed := m.create("z/b/removed", random(2*mib))
	require.ErrorIs(t, syscall.Rmdir(m.path("z/b")), syscall.ENOTEMPTY)
	shell(t, m.dir, "rm -r z")
	require.NoError(t, removed.Close())
	require.Empty(t, ns.keys())
}

func TestWritersOnTwoMounts(t *testing.T) {
	ns := newNamespace(t)
	a, b := ns.mount(), ns.mount()
	// race has both mounts open the file and write to it, and returns the error of the second to close.
	race := func(name string, flags int) error {
		var files []*os.File
		for i, m := range []*mounted{a, b} {
			f, err := os.OpenFile(m.path(name), os.O_WRONLY|flags, 0o644)
			require.NoError(t, err)
			_, err = fmt.Fprint(f, i)
			require.NoError(t, err)
			files = append(files, f)
		}
		require.NoError(t, files[0].Close())
		return files[1].Close()
	}
	exclusive := a.open("f", os.O_WRONLY|os.O_CREATE|os.O_EXCL)
	writeFile(t, b.path("f"), "0")
	require.ErrorIs(t, exclusive.Close(), syscall.EEXIST)
	require.NoError(t, race("f", os.O_APPEND))
	require.Equal(t, "001", readFile(t, b.path("f")))
	writeFile(t, a.path("f"), "xx")
	require.ErrorIs(t, race("f", 0), syscall.ESTALE)
	require.Equal(t, "0x", readFile(t, b.path("f")))
	require.NoError(t, race("f", os.O_TRUNC))
	require.Equal(t, "1", readFile(t, a.path("f")))

	// Ranks that fill in their parts of an empty file must not erase each other's.
	writeFile(t, a.path("f"), "")
	require.ErrorIs(t, race("f", 0), syscall.ESTALE)
	writeFile(t, a.path("f"), "")
	require.NoError(t, race("f", os.O_TRUNC))
}

func TestErrorNumbers(t *testing.T) {
	m := newNamespace(t).mount("--spool-size=1MiB")
	shell(t, m.dir, "touch f g; df .; flock f sh -c '! flock -n f true'")
	f := m.path("f")
	require.ErrorIs(t, os.Link(f, m.path("link")), syscall.EPERM)
	require.ErrorIs(t, syscall.Mkfifo(m.path("fifo"), 0o600), syscall.EPERM)
	require.ErrorIs(t, syscall.Setxattr(f, "user.a", nil, 0), syscall.EOPNOTSUPP)
	require.ErrorIs(t, unix.Renameat2(unix.AT_FDCWD, f, unix.AT_FDCWD, m.path("g"), unix.RENAME_EXCHANGE), syscall.EINVAL)
	require.ErrorIs(t, os.Mkdir(m.path(strings.Repeat("n", 256)), 0o755), syscall.ENAMETOOLONG)
	require.ErrorIs(t, os.Truncate(f, 1<<40), syscall.EFBIG)

	immutable := sharedCluster(t).namespace(t, admin.NamespaceSpec{Immutable: true})
	m = immutable.mount()
	shell(t, m.dir, "mkdir d; echo first >d/f")
	require.ErrorIs(t, os.WriteFile(m.path("d/f"), []byte("second"), 0o644), syscall.EPERM)
	require.ErrorIs(t, syscall.Unlink(m.path("d/f")), syscall.EPERM)
	require.Equal(t, "first\n", readFile(t, m.path("d/f")))
}
