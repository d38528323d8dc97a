package doctor

import (
	"io/fs"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
)

// hostView provides access to the host, so that tests can substitute a fake. Whatever it cannot
// read counts as unknown, because drivers and containers expose different files.
type hostView struct {
	root        fs.FS                       // the root file system
	access      func(path string) error     // checks read and write permission
	process     func() (procfs.Proc, error) // returns this process
	memoryBytes uint64
	smallPages  bool // see Host.SmallPages
	env         func(string) string
	uid         int
	hostID      string
}

func thisHost() hostView {
	memoryBytes, _ := memlimit.FromSystem() // zero if unknown
	return hostView{
		root: os.DirFS("/"),
		access: func(p string) error {
			return unix.Access(p, unix.R_OK|unix.W_OK)
		},
		process:     procfs.Self,
		memoryBytes: memoryBytes,
		smallPages:  !rdma.FormsHugePages(),
		env:         os.Getenv,
		uid:         os.Getuid(),
		hostID:      shm.HostID(),
	}
}

// modules lists the kernel modules to check for. Device drivers may also be built in.
var modules = []string{
	"ib_core", "ib_uverbs", "rdma_cm", "rdma_ucm", "mlx5_ib", "mlx4_ib", "irdma", "bnxt_re", "qedr",
	"iw_cxgb4", "hns_roce", "erdma", "efa",
	"rdma_rxe", "siw",
}

// rdmaVendors maps PCI vendor IDs to RDMA drivers. It lists only vendors whose adapters usually
// support RDMA.
var rdmaVendors = map[string]string{"15b3": "mlx5_ib", "1425": "iw_cxgb4", "1d0f": "efa"}

const (
	classNetwork    = "0x0200"
	classInfiniBand = "0x0207"
)

// collect gathers facts about the host, leaving unavailable ones empty.
func (s hostView) collect() Host {
	h := Host{
		Name:      s.text("proc/sys/kernel/hostname"),
		Kernel:    s.text("proc/sys/kernel/osrelease"),
		ID:        s.hostID,
		UID:       s.uid,
		Container: s.container(),
		Devices:   s.names(devicesDir),
		THP:       chosen(s.text("sys/kernel/mm/transparent_hugepage/enabled")),
		THPShared: chosen(s.text("sys/kernel/mm/transparent_hugepage/shmem_enabled")),
	}
	h.DeviceFiles = s.deviceFiles()
	for _, name := range modules {
		if _, err := fs.Stat(s.root, path.Join("sys/module", name)); err == nil {
			h.Modules = append(h.Modules, Module{name, true})
		} else if slices.Contains([]string{"ib_uverbs", "rdma_ucm"}, name) {
			h.Modules = append(h.Modules, Module{name, false})
		}
	}
	h.Adapters = s.adapters()
	h.Cards = s.cards(h.Devices)
	h.CgroupRDMA = s.cgroupLimits()
	h.MemoryBytes = s.memoryBytes
	h.PageBytes = uint64(os.Getpagesize())
	h.HugePages = s.hugePages()
	h.SmallPages = s.smallPages
	h.NeighborLimits = s.neighborLimits()
	h.TrafficClasses = s.trafficClasses()
	h.NUMA = s.numa()
	for _, name := range s.names("sys/class/net") {
		at := path.Join("sys/class/net", name)
		if state := s.text(path.Join(at, "operstate")); state != "up" && state != "unknown" {
			continue
		}
		mtu, _ := strconv.Atoi(s.text(path.Join(at, "mtu")))
		h.Interfaces = append(h.Interfaces, Interface{name, mtu})
	}
	h.Devices = orEmpty(h.Devices)
	h.DeviceFiles = orEmpty(h.DeviceFiles)
	h.Modules = orEmpty(h.Modules)
	h.Adapters = orEmpty(h.Adapters)
	h.HugePages = orEmpty(h.HugePages)
	h.NUMA = orEmpty(h.NUMA)
	h.Interfaces = orEmpty(h.Interfaces)
	return h
}

// orEmpty replaces a nil slice with an empty one, so that it encodes as [] rather than null.
func orEmpty[T any](s []T) []T {
	if s == nil {
		return []T{}
	}
	return s
}

// text returns the trimmed content of a file, or "" if it cannot be read.
func (s hostView) text(name string) string {
	b, err := fs.ReadFile(s.root, name)
	if err != nil {
		return ""
	}
	return strings.TrimSpace(string(b))
}

func (s hostView) names(dir string) []string {
	entries, err := fs.ReadDir(s.root, dir)
	if err != nil {
		return nil
	}
	var out []string
	for _, e := range entries {
		out = append(out, e.Name())
	}
	return out
}

// chosen returns the bracketed option in a sysfs value such as "always [madvise] never".
func chosen(s string) string {
	_, rest, ok := strings.Cut(s, "[")
	word, _, closed := strings.Cut(rest, "]")
	if !ok || !closed {
		return ""
	}
	return word
}

func (s hostView) container() string {
	exists := func(name string) bool {
		_, err := fs.Stat(s.root, name)
		return err == nil
	}
	cgroups := s.text("proc/self/cgroup")
	switch {
	case s.env("KUBERNETES_SERVICE_HOST") != "" || strings.Contains(cgroups, "kubepods"):
		return "kubernetes"
	case exists("run/.containerenv"):
		return "podman"
	case exists(".dockerenv") || strings.Contains(cgroups, "docker"):
		return "docker"
	case s.env("container") != "":
		return s.env("container")
	}
	return ""
}

// deviceFiles returns the files in /dev/infiniband that READs need: uverbs*, and rdma_cm for iWARP.
func (s hostView) deviceFiles() []DeviceFile {
	var out []DeviceFile
	for _, name := range s.names("dev/infiniband") {
		if !strings.HasPrefix(name, "uverbs") && name != "rdma_cm" {
			continue
		}
		f := DeviceFile{Path: "/dev/infiniband/" + name}
		if info, err := fs.Stat(s.root, f.Path[1:]); err == nil {
			f.Mode = info.Mode().String()
		}
		if err := s.access(f.Path); err != nil {
			f.Problem = err.Error()
		}
		out = append(out, f)
	}
	return out
}

func (s hostView) adapters() []Adapter {
	var out []Adapter
	for _, address := range s.names("sys/bus/pci/devices") {
		at := path.Join("sys/bus/pci/devices", address)
		class := s.text(path.Join(at, "class"))
		vendor := strings.TrimPrefix(s.text(path.Join(at, "vendor")), "0x")
		infiniBand := strings.HasPrefix(class, classInfiniBand)
		if !infiniBand && (!strings.HasPrefix(class, classNetwork) || rdmaVendors[vendor] == "") {
			continue
		}
		a := Adapter{Address: address, Vendor: vendor, Driver: driverOf(s.text(path.Join(at, "uevent")))}
		if devices := s.names(path.Join(at, "infiniband")); len(devices) > 0 {
			a.Device = devices[0]
		}
		out = append(out, a)
	}
	return out
}

// softwareCards describes the devices that the kernel emulates, by the first word of their description.
var softwareCards = map[string]Card{
	"rxe":      {Model: "Soft-RoCE", Driver: "rdma_rxe"},
	"Software": {Model: "Soft-iWARP", Driver: "siw"},
}

func (s hostView) cards(devices []string) map[string]Card {
	cards := map[string]Card{}
	for _, device := range devices {
		attribute := func(name string) string { return s.text(path.Join(devicesDir, device, name)) }
		if s.isSoftware(device) {
			cards[device] = softwareCards[strings.Fields(attribute("node_desc"))[0]]
			continue
		}
		pciID := strings.ReplaceAll(attribute("device/vendor")+":"+attribute("device/device"), "0x", "")
		driver := driverOf(attribute("device/uevent"))
		cards[device] = Card{
			Model:  joinWords(attribute("hca_type"), attribute("board_id"), strings.Trim(pciID, ":")),
			Driver: joinWords(driver, attribute("device/driver/module/version")),
		}
	}
	return cards
}

// joinWords joins the words that are not empty.
func joinWords(words ...string) string {
	return strings.Join(slices.DeleteFunc(words, func(word string) bool { return word == "" }), " ")
}

func driverOf(uevent string) string {
	for line := range strings.Lines(uevent) {
		if name, ok := strings.CutPrefix(line, "DRIVER="); ok {
			return strings.TrimSpace(name)
		}
	}
	return ""
}

// cgroupLimits returns the lines of the cgroup's rdma.max that set a limit.
func (s hostView) cgroupLimits() []string {
	for line := range strings.Lines(s.text("proc/self/cgroup")) {
		at, ok := strings.CutPrefix(strings.TrimSpace(line), "0::/")
		if !ok {
			continue
		}
		var out []string
		for limit := range strings.Lines(s.text(path.Join("sys/fs/cgroup", at, "rdma.max"))) {
			limit = strings.TrimSpace(limit)
			for _, f := range strings.Fields(limit)[min(1, len(strings.Fields(limit))):] {
				if !strings.HasSuffix(f, "=max") {
					out = append(out, limit)
					break
				}
			}
		}
		return out
	}
	return nil
}

func (s hostView) hugePages() []HugePages {
	var out []HugePages
	number := func(name string) uint64 {
		n, _ := strconv.ParseUint(s.text(name), 10, 64)
		return n
	}
	for _, name := range s.names("sys/kernel/mm/hugepages") {
		kb, err := strconv.ParseUint(strings.TrimSuffix(strings.TrimPrefix(name, "hugepages-"), "kB"), 10, 64)
		if err != nil {
			continue
		}
		at := path.Join("sys/kernel/mm/hugepages", name)
		out = append(out, HugePages{
			Bytes: kb << 10, Total: number(path.Join(at, "nr_hugepages")), Free: number(path.Join(at, "free_hugepages")),
		})
	}
	slices.SortFunc(out, func(a, b HugePages) int { return int(a.Bytes>>10) - int(b.Bytes>>10) })
	return out
}

func (s hostView) numa() []NUMANode {
	var status procfs.ProcStatus
	if self, err := s.process(); err == nil {
		status, _ = self.NewStatus()
	}
	var out []NUMANode
	for _, name := range s.names("sys/devices/system/node") {
		id, err := strconv.Atoi(strings.TrimPrefix(name, "node"))
		if err != nil {
			continue
		}
		n := NUMANode{ID: id, CPUs: s.text(path.Join("sys/devices/system/node", name, "cpulist"))}
		for cpu := range cpuList(n.CPUs) {
			n.Allowed = n.Allowed || slices.Contains(status.CpusAllowedList, uint64(cpu))
		}
		out = append(out, n)
	}
	slices.SortFunc(out, func(a, b NUMANode) int { return a.ID - b.ID })
	return out
}

// maxCPU caps the CPU numbers that cpuList accepts, so that a malformed range cannot exhaust
// memory.
const maxCPU = 1 << 16

// cpuList parses a list such as "0-3,8,10-11".
func cpuList(s string) map[int]bool {
	out := map[int]bool{}
	for part := range strings.SplitSeq(s, ",") {
		first, last, isRange := strings.Cut(strings.TrimSpace(part), "-")
		from, err := strconv.Atoi(first)
		to := from
		if err == nil && isRange {
			to, err = strconv.Atoi(last)
		}
		if err != nil || from < 0 || to > maxCPU {
			continue
		}
		for i := from; i <= to; i++ {
			out[i] = true
		}
	}
	return out
}
