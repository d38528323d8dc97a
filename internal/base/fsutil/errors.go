package fsutil

import (
	"errors"
	"io"
	"io/fs"
	"slices"
	"syscall"
)

// IsDamage reports whether an error from reading data that should exist is evidence against that
// data: its file is missing or too short, or the drive or file system reports it as unreadable. Any
// other error says nothing about the data, which must then be kept.
func IsDamage(err error) bool {
	return isAny(err, fs.ErrNotExist, syscall.ENOTDIR, io.EOF, io.ErrUnexpectedEOF) || isAny(err, mediaErrors...)
}

func isAny(err error, targets ...error) bool {
	return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
}
