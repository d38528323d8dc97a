package verbs

import (
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// gidPair is a candidate path, given as indexes into the client's and the server's GID lists.
type gidPair struct{ client, server int }

// maxGIDTries limits the GID pairs tried per queue pair, because each attempt may block on address
// resolution.
const maxGIDTries = 4

// gidPairs returns the compatible pairs, ordered by the server's preference and then the client's.
func gidPairs(client, server []wireGID) []gidPair {
	var out []gidPair
	for s := range server {
		for c := range client {
			if compatible(client[c], server[s]) && len(out) < maxGIDTries {
				out = append(out, gidPair{client: c, server: s})
			}
		}
	}
	return out
}

// compatible reports whether two GIDs have the same protocol, address family and scope.
func compatible(a, b wireGID) bool {
	return a.typ == b.typ && a.gid.Addr().Is4() == b.gid.Addr().Is4() && a.gid.LinkLocal() == b.gid.LinkLocal()
}

// commonBits returns the number of leading bits that two GIDs share. It is used to prefer ports on
// the same subnet.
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

// railPair matches a client rail (a device port) with a server rail.
type railPair struct {
	client, server int
	gids           []gidPair // client and server GID pairs to try; empty for rdma_cm
}

// pairRails matches client and server ports (rails) one to one, preferring the longest common
// address prefix.
func pairRails(client, server []side) []railPair {
	type candidate struct {
		railPair
		bits int
	}
	var all []candidate
	for s := range server {
		for c := range client {
			if client[c].kind != server[s].kind || client[c].link != server[s].link {
				continue
			}
			p := candidate{railPair: railPair{client: c, server: s}}
			if client[c].kind == kindExchange {
				p.gids = gidPairs(client[c].gids, server[s].gids)
				if len(p.gids) == 0 {
					continue
				}
				best := p.gids[0]
				p.bits = commonBits(client[c].gids[best.client].gid, server[s].gids[best.server].gid)
			}
			all = append(all, p)
		}
	}
	var out []railPair
	clientUsed, serverUsed := make([]bool, len(client)), make([]bool, len(server))
	for {
		best := -1
		for i, p := range all {
			if clientUsed[p.client] || serverUsed[p.server] {
				continue
			}
			if best < 0 || p.bits > all[best].bits {
				best = i
			}
		}
		if best < 0 {
			return out
		}
		clientUsed[all[best].client], serverUsed[all[best].server] = true, true
		out = append(out, all[best].railPair)
	}
}

// describeSides formats a list of ports for error messages.
func describeSides(sides []side) string {
	if len(sides) == 0 {
		return "none"
	}
	parts := make([]string, len(sides))
	for i, s := range sides {
		var gids []string
		for _, g := range s.gids {
			gids = append(gids, fmt.Sprintf("%s %s", g.typ, g.gid))
		}
		parts[i] = fmt.Sprintf("%s via %s (%s)", s.link, s.kind, strings.Join(gids, ", "))
	}
	return strings.Join(parts, "; ")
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
