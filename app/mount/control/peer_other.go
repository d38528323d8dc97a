//go:build !linux

package control

import "errors"

func socketPeer(int) (user int, err error) { return 0, errors.ErrUnsupported }
