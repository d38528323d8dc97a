package env

import (
	"encoding/binary"
	"fmt"
	"maps"
	"net"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/test/framework/netns"
)

// Cut blocks traffic in one direction: the host named in the To field drops all packets sent by the
// host named in the From field.
type Cut struct{ From, To string }

// network is a bridge with its hosts and the links that are currently blocked.
type network struct {
	bridge *netns.Network
	hosts  []*Host
	nonce  uint64

	mu    sync.Mutex // serializes changes
	cuts  map[Cut]bool
	drops uint64 // packets dropped by firewall rules that no longer exist
}

const (
	tableName = "jepsen"
	probePort = 7009
)

// newNetwork gives each host a namespace with an empty firewall and a socket for probes.
func newNetwork(hosts []*Host) (*network, error) {
	bridge, err := netns.New()
	if err != nil {
		return nil, err
	}
	n := &network{bridge: bridge, hosts: hosts, cuts: map[Cut]bool{}}
	for _, h := range hosts {
		if err := n.attach(h); err != nil {
			n.remove()
			return nil, err
		}
	}
	return n, nil
}

func (n *network) attach(h *Host) (err error) {
	if h.namespace, err = n.bridge.Add(h.Addr); err != nil {
		return err
	}
	h.thread = h.namespace.Thread
	const rules = "add table inet " + tableName + "\n" +
		"add chain inet " + tableName + " in { type filter hook input priority 0; policy accept; }\n"
	if _, err := h.thread.Run(rules, "nft", "-f", "-"); err != nil {
		return err
	}
	return h.listen()
}

// remove tears down the network, which may be only partially built.
func (n *network) remove() {
	for _, h := range n.hosts {
		if h.probe != nil {
			_ = h.probe.Close()
			<-h.probeDone
			h.probe = nil
		}
	}
	if n.bridge != nil {
		n.bridge.Close()
		n.bridge = nil
	}
}

var counted = regexp.MustCompile(`counter packets (\d+)`)

// set replaces the set of blocked links.
func (n *network) set(cuts map[Cut]bool) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, h := range n.hosts {
		var rules strings.Builder
		fmt.Fprintf(&rules, "flush chain inet %s in\n", tableName)
		changed := false
		for _, from := range n.hosts {
			c := Cut{from.Name, h.Name}
			if cuts[c] != n.cuts[c] {
				changed = true
			}
			if cuts[c] {
				fmt.Fprintf(&rules, "add rule inet %s in ip saddr %s counter drop\n", tableName, from.Addr)
			}
		}
		if !changed {
			continue
		}
		dropped, err := n.dropped(h)
		if err != nil {
			return err
		}
		if _, err := h.thread.Run(rules.String(), "nft", "-f", "-"); err != nil {
			return err
		}
		n.drops += dropped
		for _, from := range n.hosts {
			c := Cut{from.Name, h.Name}
			if cuts[c] {
				n.cuts[c] = true
			} else {
				delete(n.cuts, c)
			}
		}
	}
	return nil
}

// dropped returns the number of packets dropped by h's current firewall rules.
func (n *network) dropped(h *Host) (uint64, error) {
	cut := false
	for c := range n.cuts {
		cut = cut || c.To == h.Name
	}
	if !cut {
		return 0, nil
	}
	text, err := h.thread.Run("", "nft", "list", "chain", "inet", tableName, "in")
	if err != nil {
		return 0, err
	}
	var sum uint64
	for _, m := range counted.FindAllStringSubmatch(text, -1) {
		v, err := strconv.ParseUint(m[1], 10, 64)
		if err != nil {
			return 0, err
		}
		sum += v
	}
	return sum, nil
}

// totalDropped returns the number of packets dropped by current and past firewall rules.
func (n *network) totalDropped() (uint64, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	sum := n.drops
	for _, h := range n.hosts {
		d, err := n.dropped(h)
		if err != nil {
			return 0, err
		}
		sum += d
	}
	return sum, nil
}

// arrivals records the datagrams received for the current probe.
type arrivals struct {
	sync.Mutex
	nonce uint64
	seen  map[Cut]bool
}

// listen opens the host's socket for probes, in its namespace.
func (h *Host) listen() error {
	err := h.thread.Do(func() (err error) {
		h.probe, err = net.ListenUDP("udp4", &net.UDPAddr{IP: net.ParseIP(h.Addr), Port: probePort})
		return err
	})
	if err != nil {
		return fmt.Errorf("env: open the probe socket of host %s: %w", h.Name, err)
	}
	h.probeDone = make(chan struct{})
	go func(conn *net.UDPConn) {
		defer close(h.probeDone)
		buf := make([]byte, 64)
		for {
			k, _, err := conn.ReadFromUDP(buf)
			if err != nil {
				return
			}
			if k < 8 {
				continue
			}
			h.arrived.Lock()
			if binary.LittleEndian.Uint64(buf) == h.arrived.nonce {
				h.arrived.seen[Cut{string(buf[8:k]), h.Name}] = true
			}
			h.arrived.Unlock()
		}
	}(h.probe)
	return nil
}

// reach sends datagrams between all pairs of hosts for the given duration and returns the
// directions in which at least one arrived.
func (n *network) reach(settle time.Duration) map[Cut]bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.nonce++
	for _, h := range n.hosts {
		h.arrived.Lock()
		h.arrived.nonce, h.arrived.seen = n.nonce, map[Cut]bool{}
		h.arrived.Unlock()
	}
	const rounds = 4 // the first datagram may be lost during ARP resolution
	for range rounds {
		for _, from := range n.hosts {
			msg := append(binary.LittleEndian.AppendUint64(nil, n.nonce), from.Name...)
			for _, to := range n.hosts {
				if from != to {
					// A send error counts as unreachable.
					_, _ = from.probe.WriteToUDP(msg, &net.UDPAddr{IP: net.ParseIP(to.Addr), Port: probePort})
				}
			}
		}
		time.Sleep(settle / rounds)
	}
	out := map[Cut]bool{}
	for _, h := range n.hosts {
		h.arrived.Lock()
		maps.Copy(out, h.arrived.seen)
		h.arrived.Unlock()
	}
	return out
}
