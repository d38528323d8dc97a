//go:build !linux

package origin

import "errors"

func openBeneath(string, string) (fd int, err error) { return -1, errors.ErrUnsupported }
