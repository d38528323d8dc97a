package filesystem

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
)

func TestErrnoOf(t *testing.T) {
	for err, want := range map[error]syscall.Errno{
		kvd.ErrDenied:              syscall.EACCES,
		kvd.ErrFenced:              syscall.EROFS,
		kvd.ErrReplaced:            syscall.EROFS,
		kvd.ErrQuotaExceeded:       syscall.EDQUOT,
		kvd.ErrValueTooLarge:       syscall.EFBIG,
		kvd.ErrKeyTooLong:          syscall.ENAMETOOLONG,
		kvd.ErrInvalidKey:          syscall.EINVAL,
		fuseconn.ErrInspectTimeout: syscall.EAGAIN,
		syscall.ENOSPC:             syscall.ENOSPC, // of the spool's disk
		syscall.ENOENT:             syscall.EIO,    // of a socket, and not of the program's file
	} {
		require.Equal(t, want, errnoOf(fmt.Errorf("wrapped: %w", err)), err)
	}
}

func TestRefusedCallsChangeNothing(t *testing.T) {
	const spoolBytes = mib
	s := replicated(t)
	stored := contents{"f": "f", "g": "g", "dir/f": ""}
	s.put(stored)
	m := s.mount(withSpool(spoolBytes))
	g := m.mustOpen("g", updating)
	for _, test := range []struct {
		name      string
		got, want error
	}{
		{name: "long name", got: m.writeFile(strings.Repeat("n", maxName+1), replacing, ""), want: syscall.ENAMETOOLONG},
		{name: "file named like a link", got: m.writeFile("x.rclonelink", replacing, ""), want: syscall.EINVAL},
		{name: "link named like a link", got: m.symlink("f", "x.rclonelink"), want: syscall.EINVAL},
		{name: "rename to such a name", got: m.rename("f", "x.rclonelink"), want: syscall.EINVAL},
		{name: "rename into itself", got: m.rename("dir.kvd-dir", "dir/inside"), want: syscall.EINVAL},
		{name: "exchange", got: m.renameWithFlags("f", "g", unix.RENAME_EXCHANGE), want: syscall.EINVAL},
		{name: "no replace", got: m.renameWithFlags("f", "g", unix.RENAME_NOREPLACE), want: syscall.EEXIST},
		{name: "large hole", got: m.truncate("f", 2*spoolBytes), want: syscall.EFBIG},
		{name: "truncate beyond the limit", got: g.truncate(maxFileSize + 1), want: syscall.EFBIG},
		{name: "allocate beyond the limit", got: g.allocate(0, maxFileSize+1), want: syscall.EFBIG},
		{name: "write beyond the limit", got: g.writeAt("x", maxFileSize), want: syscall.EFBIG},
		{name: "punch a hole", got: g.allocate(unix.FALLOC_FL_PUNCH_HOLE, 1), want: syscall.EOPNOTSUPP},
	} {
		require.ErrorIs(t, test.got, test.want, test.name)
	}
	require.NoError(t, g.close())
	require.Equal(t, stored, s.all())
}
