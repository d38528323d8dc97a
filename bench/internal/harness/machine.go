package harness

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"

	"github.com/moby/sys/mountinfo"
	"github.com/prometheus/procfs"
)

// machine describes the benchmark host. Unavailable fields are "unknown".
type machine struct {
	CPU        string `json:"cpu"`
	Cores      int    `json:"cores"` // GOMAXPROCS
	Kernel     string `json:"kernel"`
	OS         string `json:"os"`
	Filesystem string `json:"filesystem"` // file system of the data directory
	Go         string `json:"go"`
}

func (m machine) String() string {
	return fmt.Sprintf("%s, %d cores, %s, kernel %s, data on %s, %s", m.CPU, m.Cores, m.OS, m.Kernel, m.Filesystem, m.Go)
}

func describeMachine(dataDir string) machine {
	m := machine{
		CPU:        "unknown",
		Cores:      runtime.GOMAXPROCS(0),
		Kernel:     "unknown",
		OS:         runtime.GOOS + "/" + runtime.GOARCH,
		Filesystem: "unknown",
		Go:         runtime.Version(),
	}
	if proc, err := procfs.NewDefaultFS(); err == nil {
		if cpus, _ := proc.CPUInfo(); len(cpus) > 0 {
			m.CPU = cmp.Or(cpus[0].ModelName, m.CPU)
		}
	}
	if text, err := os.ReadFile("/proc/sys/kernel/osrelease"); err == nil {
		m.Kernel = strings.TrimSpace(string(text))
	}
	if text, err := os.ReadFile("/etc/os-release"); err == nil {
		m.OS = osName(text) + " " + runtime.GOARCH
	}
	if mounts, err := mountinfo.GetMounts(nil); err == nil {
		if resolved, err := filepath.EvalSymlinks(dataDir); err == nil {
			m.Filesystem = filesystemOf(mounts, resolved)
		}
	}
	return m
}

func osName(text []byte) string {
	for line := range strings.Lines(string(text)) {
		if value, ok := strings.CutPrefix(line, "PRETTY_NAME="); ok {
			return strings.Trim(strings.TrimSpace(value), `"`)
		}
	}
	return runtime.GOOS
}

// filesystemOf returns the file system type of path, which must be absolute and free of symbolic
// links. The longest matching mount point wins, and later mounts hide earlier ones.
func filesystemOf(mounts []*mountinfo.Info, path string) string {
	best, found := "", "unknown"
	for _, m := range mounts {
		above := m.Mountpoint == "/" || path == m.Mountpoint || strings.HasPrefix(path, m.Mountpoint+"/")
		if above && len(m.Mountpoint) >= len(best) {
			best, found = m.Mountpoint, m.FSType
		}
	}
	return found
}

// sourceCommit returns the commit of the working tree. It is cached because the tree may change
// during a run. Changes to documents do not count, because make bench writes its results there.
var sourceCommit = sync.OnceValue(func() string {
	out, err := exec.Command("git", "rev-parse", "--short=12", "HEAD").Output()
	if err != nil {
		return "unknown"
	}
	commit := strings.TrimSpace(string(out))
	if changes, err := exec.Command(
		"git", "status", "--porcelain", "--untracked-files=no", ":!docs", ":!README.md",
	).Output(); err != nil || len(changes) > 0 {
		commit += "+dirty"
	}
	return commit
})

// loadAverage returns the system load average, which reveals interference from other processes.
func loadAverage() string {
	text, err := os.ReadFile("/proc/loadavg")
	fields := strings.Fields(string(text))
	if err != nil || len(fields) < 3 {
		return "unknown"
	}
	return strings.Join(fields[:3], " ")
}
