package verbs

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/rdma"
)

// # Sharing locked memory
//
// Each device's registrations count separately against RLIMIT_MEMLOCK. A limit that is too low for all
// devices should cost some of them, and not RDMA. So if it leaves no room for a region, Register evicts
// a device from a domain: the device gives up its registrations, and does not serve. A device catches
// up only while there is room for all that it lacks, so that it does not take the room back in vain.

var errNoRoom = fmt.Errorf("%w: verbs: RLIMIT_MEMLOCK is too low for this device too; %s",
	rdma.ErrExhausted, memlockRemedy)

// checkRoom returns an error unless one more device could register the regions.
func checkRoom(regions []*region) error {
	var size uint64
	for _, r := range regions {
		size += uint64(len(r.bytes))
	}
	if exceedsMemlock(size) {
		return errNoRoom
	}
	return nil
}

// An eviction is a way to make room.
type eviction struct {
	d      *domain
	device *domainNIC
	cost   evictionCost
}

type evictionCost int

const (
	costNotServing evictionCost = iota
	costPortsDown
	costRails
)

// evictOne makes the cheapest eviction that is not in done, and adds it. It returns false if there is
// none. Ties go to the last device, so that all domains tend to keep the same ones.
func (t *target) evictOne(done map[*domainNIC]bool) bool {
	var all []eviction
	for _, d := range t.allDomains() {
		all = append(all, d.evictions()...)
	}
	all = slices.DeleteFunc(all, func(e eviction) bool { return done[e.device] })
	if len(all) == 0 {
		return false
	}
	e := slices.MinFunc(all, func(a, b eviction) int {
		return cmp.Or(cmp.Compare(a.cost, b.cost), cmp.Compare(b.device.tn.n.index, a.device.tn.n.index))
	})
	done[e.device] = true
	e.d.evict(e.device)
	return true
}

// evictions returns the devices that have registrations, and that the domain can spare.
func (d *domain) evictions() []eviction {
	d.mu.Lock()
	defer d.mu.Unlock()
	var all []eviction
	for _, device := range d.mu.devices {
		if !d.canSpareLocked(device) || len(d.registeredLocked(device)) == 0 {
			continue
		}
		cost := costRails
		if device.fault != nil {
			cost = costNotServing
		} else if !device.tn.usable.Load() {
			cost = costPortsDown
		}
		all = append(all, eviction{d, device, cost})
	}
	return all
}

// canSpareLocked reports whether the domain stays readable without the device.
func (d *domain) canSpareLocked(device *domainNIC) bool {
	for _, other := range d.mu.devices {
		if other != device && other.fault == nil && other.tn.usable.Load() {
			return true
		}
	}
	return device.fault != nil
}

// registeredLocked returns the regions that the device has. Pending regions are left to Register.
func (d *domain) registeredLocked(device *domainNIC) []*region {
	var regions []*region
	for _, r := range d.mu.regions {
		if !r.pending && r.mrs[device.tn.n] != nil {
			regions = append(regions, r)
		}
	}
	return regions
}

// evict deregisters the domain's regions from a device, if it can still be spared. Connections go
// on over their other rails.
func (d *domain) evict(device *domainNIC) {
	d.life.RLock()
	defer d.life.RUnlock()
	d.mu.Lock()
	if d.mu.closed || !d.canSpareLocked(device) {
		d.mu.Unlock()
		return
	}
	device.fault = errNoRoom
	taken := d.takeRegistrationsLocked(device)
	d.renewIDLocked(device)
	d.mu.Unlock()

	d.dropRails(device.tn, errPortLost)
	if err := taken.release(); err != nil {
		d.t.log.Error("verbs: failed to evict a device", "device", device.tn.n.name, "err", err)
	}
}
