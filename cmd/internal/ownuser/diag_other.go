//go:build !linux

package ownuser

import "net/netip"

func queryOwner(_, _ netip.AddrPort) (user int, found bool) { return 0, false }
