package verbs

import "github.com/kvd-io/kvd/rdma/verbs/ibv"

// commonBits returns the number of leading bits that two GIDs share.
func commonBits(a, b ibv.GID) int {
	for i := range a {
		if x := a[i] ^ b[i]; x != 0 {
			n := i * 8
			for x&0x80 == 0 {
				x <<= 1
				n++
			}
			return n
		}
	}
	return len(a) * 8
}

// lesserMTU returns the smaller of two MTUs, limited to capBytes if that is positive.
func lesserMTU(a, b ibv.MTU, capBytes int) ibv.MTU {
	m := min(a, b)
	if capBytes > 0 {
		m = min(m, ibv.MTUOf(capBytes))
	}
	return m
}

// readDepth returns the number of concurrent READs that both devices support, limited to capDepth
// if that is positive. The result is at least 1.
func readDepth(initiator, target, capDepth int) int {
	d := min(initiator, target, 255)
	if capDepth > 0 {
		d = min(d, capDepth)
	}
	return max(d, 1)
}

// hopLimit is the number of routers that a packet may cross. It matches the usual default IP TTL.
const hopLimit = 64

// needsGRH reports whether packets need a global routing header. InfiniBand can usually omit it
// within a subnet.
func needsGRH(link ibv.LinkLayer, required bool, own, peer ibv.GID) bool {
	if link != ibv.LinkInfiniBand {
		return true
	}
	return required || [8]byte(own[:8]) != [8]byte(peer[:8])
}
