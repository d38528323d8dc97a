package verbs

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// nic is a device opened by one target or initiator.
type nic struct {
	name string
	// index is the device's position in the host's list.
	index      uint32
	info       ibv.DeviceInfo
	attr       ibv.DeviceAttr
	ctx        *ibv.Context
	connector  connector
	padding    *ibv.CQ // works around a Soft-iWARP driver bug; see reserveInvalidOffset
	identity   string  // see deviceIdentity
	handshakes *handshakeLimits
	fatal      atomic.Bool // the device reported a fatal error
}

func openNIC(index uint32, info ibv.DeviceInfo, p Provider, log *slog.Logger) (*nic, error) {
	n := &nic{
		name:       info.Name,
		index:      index,
		info:       info,
		connector:  exchange{},
		handshakes: newHandshakeLimits(info.Name),
	}
	var err error
	if n.ctx, err = ibv.Open(n.name); err != nil {
		return nil, err
	}
	n.identity = deviceIdentity(n.name) // the device may not have existed before Open
	n.attr, err = n.ctx.QueryDevice()
	if err == nil && info.Transport == ibv.TransportIWARP {
		err = openCM(n, p, log)
	}
	if err != nil {
		return nil, errors.Join(err, n.close())
	}
	return n, nil
}

func (n *nic) close() error {
	var errs []error
	if n.padding != nil {
		errs = append(errs, n.padding.Close())
	}
	errs = append(errs, n.ctx.Close())
	if cm, ok := n.connector.(*cmConnector); ok {
		errs = append(errs, cm.close())
	}
	return errors.Join(errs...)
}

// queryPorts returns the current state of the device's ports.
func (n *nic) queryPorts() []portView {
	ports := inspectPorts(n.ctx, n.attr.Ports)
	if cm, ok := n.connector.(*cmConnector); ok {
		for i, p := range ports {
			if p.err == nil && p.attr.State == ibv.PortActive {
				_, ports[i].err = cm.addresses()
			}
		}
	}
	return ports
}

// failure returns an error if the device has failed or vanished.
func (n *nic) failure() error {
	switch {
	case n.fatal.Load():
		return fmt.Errorf("%w: verbs: device %s reported a fatal error", rdma.ErrConnLost, n.name)
	case n.removed():
		return fmt.Errorf("%w: verbs: device %s was removed", rdma.ErrConnLost, n.name)
	}
	return nil
}

// removed reports whether the device has left sysfs, or was replaced by another of its name.
func (n *nic) removed() bool {
	hasEntry := n.identity != "" && n.identity != identityGone
	if !hasEntry {
		return false
	}
	now := deviceIdentity(n.name)
	return now != "" && now != n.identity
}

// side returns the handshake parameters of a port that do not depend on a queue pair.
func (n *nic) side(path pathParams, depth int, p Provider) (side, ibv.PortAttr, error) {
	port, err := n.ctx.QueryPort(path.spec.port)
	if err != nil {
		return side{}, port, err
	}
	s := side{
		lid: port.LID, addr: path.gid.GID, depth: uint8(readDepth(depth, 255, p.MaxReadDepth)),
		mtu: lesserMTU(max(port.ActiveMTU, ibv.MTU256), ibv.MTU4096, p.MaxMTU),
	}
	return s, port, nil
}

// uverbsClass is the sysfs directory that lists the uverbs device nodes.
const uverbsClass = "/sys/class/infiniband_verbs"

const identityGone = "gone"

// deviceIdentity identifies a device's uverbs node, which distinguishes it from a later device with
// the same name. Some drivers signal removal only by deleting this node, and then wait for the
// device to be closed. The result is "" if sysfs cannot be read.
func deviceIdentity(name string) string {
	nodes, err := os.ReadDir(uverbsClass)
	if err != nil {
		return ""
	}
	for _, e := range nodes {
		if !strings.HasPrefix(e.Name(), "uverbs") {
			continue
		}
		dir := filepath.Join(uverbsClass, e.Name())
		b, err := os.ReadFile(filepath.Join(dir, "ibdev"))
		if err != nil && !errors.Is(err, os.ErrNotExist) && !errors.Is(err, syscall.ENODEV) {
			return "" // for example, the process is out of file descriptors
		}
		if strings.TrimSpace(string(b)) != name {
			continue
		}
		st, err := os.Stat(dir)
		if err != nil {
			continue
		}
		if sys, ok := st.Sys().(*syscall.Stat_t); ok {
			return fmt.Sprintf("%s/%d", e.Name(), sys.Ino)
		}
		return e.Name()
	}
	return identityGone
}
