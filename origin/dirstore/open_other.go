//go:build !linux

package dirstore

import (
	"errors"
	"syscall"

	"golang.org/x/sys/unix"
)

const searchFlags = unix.O_RDONLY | unix.O_DIRECTORY | unix.O_CLOEXEC

const setLockAndWait = unix.F_SETLKW

func openWithoutLinks(string) (fd int, err error) { return -1, errors.ErrUnsupported }

func openBeneath(int, string) (fd int, err error) { return -1, errors.ErrUnsupported }

func isKvdDir(int, string, uint64) bool { return false }

func timesOf(st *syscall.Stat_t) (mtime, ctime unix.Timespec) {
	return unix.Timespec(st.Mtimespec), unix.Timespec(st.Ctimespec)
}
