package clientsession

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
)

const (
	// maxRDMAFaults is the number of clients that RDMAStatus lists.
	maxRDMAFaults = 8
	// maxSmallPagePercent is the share of registered memory that may lack huge pages without a report.
	maxSmallPagePercent = 25
)

// RDMAStatus says what keeps reads from this node off RDMA devices. It returns nil if no configured
// transport uses one.
func (m *Manager) RDMAStatus() *kvdv1.RDMAStatus {
	e := m.cfg.Exporter
	for _, p := range e.cfg.Providers {
		finder, ok := p.(rdma.DeviceFinder)
		if !ok {
			continue
		}
		isOpen := e.unavailable[p.Name()] == nil
		status := &kvdv1.RDMAStatus{HasDevice: isOpen || finder.HasDevice()}
		status.SmallPages = e.hasSmallPages(p.Name())
		if err := e.fault(p.Name()); err != nil && status.HasDevice {
			status.Fault = err.Error() // which explains the faults of its clients too
			return status
		}
		status.IdlePorts = e.idlePorts(p.Name())
		status.Clients = m.clientsWithoutRDMA()
		return status
	}
	return nil
}

// fault returns why a transport does not serve all of the node's memory, or nil.
func (e *Exporter) fault(transport string) error {
	if err := e.unavailable[transport]; err != nil {
		return err
	}
	for _, d := range e.domainsOf(transport) {
		if err := d.fault(); err != nil {
			return err
		}
	}
	for _, t := range e.targets {
		if ports, ok := t.Target.(rdma.PortReporter); ok && t.name == transport {
			if err := rdma.CheckPorts(ports.Ports()); err != nil {
				return err
			}
		}
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	// Any other failure concerns a port or a device, whose current state was checked above.
	if err := e.mu.openErrs[transport]; errors.Is(err, rdma.ErrExhausted) {
		return fmt.Errorf("the node cannot register its memory: %w", err)
	}
	return nil
}

// idlePorts describes the ports of a transport that work, but cannot serve all of the node's memory.
func (e *Exporter) idlePorts(transport string) []string {
	var idle []string
	for _, t := range e.targets {
		reporter, ok := t.Target.(rdma.PortReporter)
		if !ok || t.name != transport {
			continue
		}
		for _, p := range reporter.Ports() {
			if p.LacksMemory {
				idle = append(idle, p.String())
			}
		}
	}
	return idle
}

// hasSmallPages reports whether much of the memory in a transport's domains has small pages. A few
// are normal, because the kernel cannot always find contiguous memory.
func (e *Exporter) hasSmallPages(transport string) bool {
	var small, total uint64
	for _, d := range e.domainsOf(transport) {
		for _, m := range d.memories() {
			small += m.SmallPageBytes()
			total += m.Size()
		}
	}
	return 100*small > maxSmallPagePercent*total
}

// domainsOf returns the protection domains of a transport, ordered by namespace.
func (e *Exporter) domainsOf(transport string) []*domain {
	e.mu.Lock()
	all := slices.Collect(maps.Values(e.mu.domains))
	e.mu.Unlock()
	all = slices.DeleteFunc(all, func(d *domain) bool { return d.key.transport != transport })
	slices.SortFunc(all, func(a, b *domain) int { return cmp.Compare(a.key.namespace, b.key.namespace) })
	return all
}

// clientsWithoutRDMA returns the first client by name for each fault that clients have reported, so
// that all nodes tend to list the same ones.
func (m *Manager) clientsWithoutRDMA() []*kvdv1.RDMAStatus_Client {
	var all []*kvdv1.RDMAStatus_Client
	for s, u := range m.sessions.usages {
		if u.rdmaFault != "" && s.canRead && allowsPlaintext(s.namespace) {
			all = append(all, &kvdv1.RDMAStatus_Client{Name: s.client, Fault: u.rdmaFault})
		}
	}
	slices.SortFunc(all, func(a, b *kvdv1.RDMAStatus_Client) int { return cmp.Compare(a.Name, b.Name) })
	listed := map[string]bool{}
	all = slices.DeleteFunc(all, func(c *kvdv1.RDMAStatus_Client) bool {
		isRepeated := listed[c.Fault]
		listed[c.Fault] = true
		return isRepeated
	})
	return all[:min(len(all), maxRDMAFaults)]
}
