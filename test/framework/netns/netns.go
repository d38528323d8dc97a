// Package netns simulates several hosts on one machine. Each host is a network namespace whose link
// leads to a private bridge, so the machine's own network is untouched. It needs root and iproute2.
//
// The namespaces have no names. Each belongs to a thread of this process, so the kernel removes them,
// with their links and mounts, even if the process is killed.
package netns

import (
	"crypto/rand"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// A Network is a bridge with its hosts. Its methods must not be called concurrently.
type Network struct {
	bridge *Thread
	hosts  []*Host
	ports  int
}

// A Host is a simulated machine. Its thread starts processes and opens sockets there. Its Link is
// the first one, eth0.
type Host struct {
	*Thread
	*Link

	links int
}

// A Link connects a host to a network.
type Link struct {
	Addr string

	host, bridge *Thread
	device       string // the host's end
	port         string // the bridge's end
	limitsFlows  bool
}

func newNamespace() (*Thread, error) {
	t, err := newThreadIn(func() error { return unix.Unshare(unix.CLONE_NEWNET) })
	if err != nil {
		return nil, fmt.Errorf("create a network namespace, which needs root: %w", err)
	}
	return t, nil
}

// ip runs commands of ip(8), one per line.
func (t *Thread) ip(format string, args ...any) error {
	_, err := t.Run(fmt.Sprintf(format+"\n", args...), "ip", "-batch", "-")
	return err
}

// New creates a network without hosts.
func New() (*Network, error) {
	bridge, err := newNamespace()
	if err != nil {
		return nil, err
	}
	if err := bridge.ip("link add br0 up type bridge"); err != nil {
		bridge.Close()
		return nil, err
	}
	return &Network{bridge: bridge}, nil
}

// Add creates a host with the given IPv4 address. All addresses must be in the same /24.
func (n *Network) Add(addr string) (*Host, error) {
	thread, err := newNamespace()
	if err != nil {
		return nil, err
	}
	h := &Host{Thread: thread}
	n.hosts = append(n.hosts, h)
	if h.Link, err = n.Attach(h, addr); err != nil {
		return nil, err
	}
	return h, nil
}

// Attach gives a host, which another network may have created, a link with the given IPv4 address.
func (n *Network) Attach(h *Host, addr string) (*Link, error) {
	n.ports++
	l := &Link{Addr: addr, host: h.Thread, bridge: n.bridge}
	l.device = fmt.Sprint("eth", h.links)
	l.port = fmt.Sprint("p", n.ports)
	h.links++
	err := n.bridge.ip("link add %s up master br0 type veth peer name %s netns %d", l.port, l.device, h.id)
	if err != nil {
		return nil, err
	}
	if err := h.ip("addr add %s/24 dev %s\nlink set %s up\nlink set lo up", addr, l.device, l.device); err != nil {
		return nil, err
	}
	return l, nil
}

// Close kills the hosts' processes and removes the network.
func (n *Network) Close() {
	for _, h := range n.hosts {
		h.Close()
	}
	n.bridge.Close()
}

// Isolate gives the host its own name, boot ID and mounts, and an empty file system in memory at dir. Other
// hosts cannot connect to the Unix sockets in that directory.
func (h *Host) Isolate(name, dir string) error {
	return h.Do(func() error {
		if err := unix.Unshare(unix.CLONE_NEWNS | unix.CLONE_NEWUTS); err != nil {
			return fmt.Errorf("create the mount namespace of %s: %w", name, err)
		}
		if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_SLAVE, ""); err != nil {
			return fmt.Errorf("keep the mounts of %s from propagating: %w", name, err)
		}
		if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "mode=0700"); err != nil {
			return fmt.Errorf("mount %s on %s: %w", dir, name, err)
		}
		// Clients and nodes take equal boot IDs for the same host.
		bootID := filepath.Join(dir, ".boot_id")
		if err := os.WriteFile(bootID, []byte(rand.Text()+"\n"), 0o600); err != nil {
			return err
		}
		if err := unix.Mount(bootID, "/proc/sys/kernel/random/boot_id", "", unix.MS_BIND, ""); err != nil {
			return fmt.Errorf("replace the boot ID of %s: %w", name, err)
		}
		if err := os.Remove(bootID); err != nil {
			return err
		}
		return unix.Sethostname([]byte(name))
	})
}

// SetLink connects or disconnects the host.
func (l *Link) SetLink(up bool) error {
	if up {
		return l.bridge.ip("link set %s up", l.port)
	}
	return l.bridge.ip("link set %s down", l.port)
}

// Goodput is the share of a link's rate that TCP has for data. Headers take the rest.
const Goodput = 1448.0 / 1514

// Limit sets the rate of the link in each direction. Each end queues up to 200 ms of packets
// and drops the rest.
func (l *Link) Limit(megabitsPerSecond int) error {
	limit := func(t *Thread, device string) error {
		const command = "qdisc replace dev %s root tbf rate %dmbit burst 256k latency 200ms"
		_, err := t.Run("", "tc", strings.Fields(fmt.Sprintf(command, device, megabitsPerSecond))...)
		return err
	}
	if err := limit(l.host, l.device); err != nil {
		return err
	}
	return limit(l.bridge, l.port)
}

// Traffic holds the bytes that have crossed a host's link. Packets that the bridge drops count as sent,
// but not as received. TCP passes up to 64 KiB as one packet, so headers add little.
type Traffic struct {
	Sent     int64 `json:"sent"`
	Received int64 `json:"received"`
}

// Sub returns the traffic since earlier.
func (t Traffic) Sub(earlier Traffic) Traffic {
	return Traffic{Sent: t.Sent - earlier.Sent, Received: t.Received - earlier.Received}
}

// Traffic returns the totals since the link was created.
func (l *Link) Traffic() (Traffic, error) {
	text, err := os.ReadFile(l.host.procPath("net/dev"))
	if err != nil {
		return Traffic{}, err
	}
	// Eight counters of each direction follow the name, and the first is the bytes. See proc_net(5).
	_, counters, _ := strings.Cut(string(text), l.device+":")
	var t Traffic
	var other int64
	_, err = fmt.Sscan(counters, &t.Received, &other, &other, &other, &other, &other, &other, &other, &t.Sent)
	if err != nil {
		return Traffic{}, fmt.Errorf("parse the counters of host %s: %w", l.Addr, err)
	}
	return t, nil
}
