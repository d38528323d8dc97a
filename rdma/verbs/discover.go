package verbs

import (
	"errors"
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// Report is the result of Discover.
type Report struct {
	Build     string    `json:"build"` // see ibv.LibraryStatus.BuildNote
	Libraries []Library `json:"libraries"`
	Devices   []Device  `json:"devices"`
	// Rails describes the ports that these settings would use.
	Rails []string `json:"rails"`
	// Problems lists settings that this host cannot satisfy. Some ports may be usable
	// nevertheless.
	Problems []string `json:"problems,omitempty"`
	// Verdict summarizes which ports would be used, or why none can be.
	Verdict string  `json:"verdict"`
	Usable  bool    `json:"usable"`
	Memlock Memlock `json:"memlock"`
}

// Library is one shared library.
type Library struct {
	Name    string `json:"name"`
	Found   bool   `json:"found"`
	Path    string `json:"path,omitempty"`
	Version string `json:"version,omitempty"`
	Problem string `json:"problem,omitempty"`
}

// Device describes an RDMA device and whether it would be used.
type Device struct {
	Name      string `json:"name"`
	Type      string `json:"type"`      // "channel adapter", "RNIC"
	Transport string `json:"transport"` // ib (InfiniBand and RoCE), iwarp
	Driver    string `json:"driver,omitempty"`
	Firmware  string `json:"firmware,omitempty"`
	GUID      string `json:"guid"`
	NUMANode  int    `json:"numa_node"` // -1 if unknown
	Limits    Limits `json:"limits"`
	Ports     []Port `json:"ports"`
	Used      bool   `json:"used"`
	Verdict   string `json:"verdict"`
	// RelaxedOnly is set for a used device that refuses to register strictly ordered memory.
	// Clients can read through such a device, but a node cannot serve through it.
	RelaxedOnly bool `json:"relaxed_ordering_only,omitempty"`
}

// Limits holds a device's limits, which are shared with other processes.
type Limits struct {
	QueuePairs      int    `json:"queue_pairs"`
	QueueDepth      int    `json:"queue_depth"`
	Completions     int    `json:"completions"`
	Regions         int    `json:"regions"`
	RegionBytes     uint64 `json:"region_bytes"`
	ReadsServed     int    `json:"reads_served"`   // concurrent incoming READs per queue pair
	ReadsOutbound   int    `json:"reads_outbound"` // concurrent outgoing READs per queue pair
	MemoryWindows   int    `json:"memory_windows"` // 0 if unsupported
	ProtectionDoms  int    `json:"protection_domains"`
	ScatterElements int    `json:"scatter_elements"`
}

// Port describes a device port.
type Port struct {
	Number        int      `json:"number"`
	State         string   `json:"state"`
	PhysicalState string   `json:"physical_state"`
	LinkLayer     string   `json:"link_layer"`
	LID           uint16   `json:"lid,omitempty"`
	MTU           int      `json:"mtu"`
	MaxMTU        int      `json:"max_mtu"`
	BitsPerSecond uint64   `json:"bits_per_second"` // 0 if unknown
	PKeys         []string `json:"pkeys,omitempty"`
	GIDs          []GID    `json:"gids"`
	Used          bool     `json:"used"`
	Verdict       string   `json:"verdict"`
}

// GID describes an entry of a port's GID table.
type GID struct {
	Index   int    `json:"index"`
	Address string `json:"address"`
	Type    string `json:"type"`
	Netdev  string `json:"netdev,omitempty"`
	Rank    int    `json:"rank"` // 1 is best, 0 is never used
	Used    bool   `json:"used"`
	Verdict string `json:"verdict"`
}

// mark records that the port is used, preferably with the given GID.
func (p *Port) mark(best ibv.GIDEntry) {
	p.Used = true
	p.Verdict = "used"
	for i := range p.GIDs {
		p.GIDs[i].Used = p.GIDs[i].Index == best.Index
	}
}

// Discover reports the host's RDMA libraries and devices and which of them these settings would
// use. It opens each device briefly, registers at most a page, and also works on hosts without
// RDMA.
func (p Provider) Discover() Report {
	p = p.withDefaults()
	s := ibv.Status()
	r := Report{Build: s.BuildNote, Memlock: memlock()}
	for _, l := range []ibv.Library{s.Verbs, s.RDMACM} {
		r.Libraries = append(r.Libraries,
			Library{Name: l.Name, Found: l.Found, Path: l.Path, Version: l.Version, Problem: l.Err})
	}
	if err := p.Validate(); err != nil {
		r.Problems = append(r.Problems, err.Error())
		r.Verdict = "not used: " + err.Error()
		return r
	}
	views, err := inspectDevices()
	if err != nil {
		r.Verdict = "not used: " + err.Error()
		return r
	}
	c := choose(p, views, cmAvailable())
	r.Devices = c.devices
	for i, d := range r.Devices {
		r.Devices[i].RelaxedOnly = d.Used && opensRelaxedOnly(d.Name)
	}
	r.Problems = c.missing
	if c.settingsErr != nil {
		r.Problems = []string{c.settingsErr.Error()}
	}
	for _, s := range c.rails {
		r.Rails = append(r.Rails, s.String())
	}
	if err := c.err(); err != nil {
		r.Verdict = "not used: " + err.Error()
		return r
	}
	r.Usable = true
	r.Verdict = "used: " + strings.Join(r.Rails, "; ")
	return r
}

// opensRelaxedOnly is like isRelaxedOnly for a device that is not open.
func opensRelaxedOnly(name string) bool {
	ctx, err := ibv.Open(name)
	if err != nil {
		return false
	}
	defer func() { _ = ctx.Close() }()
	return isRelaxedOnly(ctx)
}

func (s railSpec) String() string {
	return fmt.Sprintf("%s port %d, GID %d (%s, %s), %s",
		s.device, s.port, s.gids[0].Index, s.gids[0].GID, s.gids[0].Type, rateText(s.speed))
}

// err returns an error if a setting cannot be satisfied or no device port is usable.
func (c choice) err() error {
	switch {
	case c.settingsErr != nil:
		return c.settingsErr
	case len(c.devices) == 0 && len(c.missing) > 0:
		return errors.New(c.missing[0])
	case len(c.devices) == 0:
		return fmt.Errorf("this host has no RDMA device (to add a software device: rdma link add rxe0 type rxe netdev eth0)")
	case len(c.rails) == 0:
		var why []string
		for _, p := range c.states {
			why = append(why, p.String())
		}
		return fmt.Errorf("no device can be used: %s", strings.Join(why, "; "))
	}
	return nil
}

// inspectDevices queries all devices. Per-device errors are recorded in each device's deviceView.
func inspectDevices() ([]deviceView, error) {
	infos, err := ibv.Devices()
	if err != nil {
		return nil, err
	}
	views := make([]deviceView, len(infos))
	for i, info := range infos {
		views[i] = inspectDevice(info)
	}
	return views, nil
}

func inspectDevice(info ibv.DeviceInfo) deviceView {
	v := deviceView{info: info}
	ctx, err := ibv.Open(info.Name)
	if err != nil {
		v.err = err
		return v
	}
	v.attr, v.err = ctx.QueryDevice()
	v.ports = inspectPorts(ctx, v.attr.Ports)
	if err := ctx.Close(); err != nil && v.err == nil {
		v.err = err
	}
	return v
}

func inspectPorts(ctx *ibv.Context, count int) []portView {
	var ports []portView
	for n := 1; n <= count; n++ {
		ports = append(ports, inspectPort(ctx, n))
	}
	return ports
}

func inspectPort(ctx *ibv.Context, n int) portView {
	p := portView{number: n}
	p.attr, p.err = ctx.QueryPort(n)
	if p.err != nil {
		return p
	}
	p.gids, p.err = ctx.GIDs(n)
	if p.err != nil {
		return p
	}
	if p.attr.LinkLayer == ibv.LinkInfiniBand {
		p.pkeys, p.err = ctx.PKeys(n)
	}
	return p
}

// describe converts a device's attributes to the Device type used in a Report. It does not record
// whether the device is selected.
func describe(v deviceView) Device {
	a := v.attr
	d := Device{
		Name:      v.info.Name,
		Type:      v.info.NodeType,
		Transport: v.info.Transport.String(),
		Driver:    v.info.Driver,
		Firmware:  a.FirmwareVersion,
		GUID:      fmt.Sprintf("%016x", v.info.GUID),
		NUMANode:  v.info.NUMANode,
		Limits: Limits{
			QueuePairs:      a.MaxQP,
			QueueDepth:      a.MaxQPWR,
			Completions:     a.MaxCQE,
			Regions:         a.MaxMR,
			RegionBytes:     a.MaxMRSize,
			ReadsServed:     a.MaxQPRdAtomic,
			ReadsOutbound:   a.MaxQPInitRdAtomic,
			MemoryWindows:   a.MaxMW,
			ProtectionDoms:  a.MaxPD,
			ScatterElements: a.MaxSGE,
		},
	}
	for _, p := range v.ports {
		out := Port{
			Number:        p.number,
			State:         p.attr.State.String(),
			PhysicalState: p.attr.PhysState,
			LinkLayer:     p.attr.LinkLayer.String(),
			LID:           p.attr.LID,
			MTU:           p.attr.ActiveMTU.Bytes(),
			MaxMTU:        p.attr.MaxMTU.Bytes(),
			BitsPerSecond: p.attr.BitsPerSecond,
		}
		for _, k := range p.pkeys {
			if k != 0 {
				out.PKeys = append(out.PKeys, fmt.Sprintf("%#04x", k))
			}
		}
		for _, e := range p.gids {
			g := GID{Index: e.Index, Address: e.GID.String(), Type: e.Type.String(), Netdev: e.Netdev}
			g.Rank, g.Verdict = gidRank(e, p.attr.LinkLayer)
			if v.info.Transport == ibv.TransportIWARP {
				g.Rank = 1
				g.Verdict = "iWARP: connects to the address of " + e.Netdev
			}
			out.GIDs = append(out.GIDs, g)
		}
		d.Ports = append(d.Ports, out)
	}
	return d
}
