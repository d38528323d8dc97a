//go:build !linux

package origin

import "errors"

func openBeneath(_, _, _ string) (fd int, err error) { return -1, errors.ErrUnsupported }

func isKvdDir(int, string, uint64) bool { return false }
