package env

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// cgroup is a v1 or v2 memory cgroup.
type cgroup struct {
	dir string
	v2  bool
}

const cgroupRoot = "/sys/fs/cgroup"

// memoryRoot returns the directory in which to create memory cgroups.
func memoryRoot() (dir string, v2 bool, err error) {
	v1 := filepath.Join(cgroupRoot, "memory")
	if _, err := os.Stat(filepath.Join(v1, "cgroup.procs")); err == nil {
		return v1, false, nil
	}
	b, err := os.ReadFile(filepath.Join(cgroupRoot, "cgroup.subtree_control"))
	if err != nil || !strings.Contains(string(b), "memory") {
		return "", false, errors.New("the memory cgroup controller is not available")
	}
	return cgroupRoot, true, nil
}

func newCgroup(name string) (*cgroup, error) {
	root, v2, err := memoryRoot()
	if err != nil {
		return nil, err
	}
	c := &cgroup{dir: filepath.Join(root, name), v2: v2}
	if err := os.Mkdir(c.dir, 0o755); err != nil {
		return nil, err
	}
	return c, nil
}

func (c *cgroup) file(v1, v2 string) string {
	if c.v2 {
		return filepath.Join(c.dir, v2)
	}
	return filepath.Join(c.dir, v1)
}

func (c *cgroup) add(pid int) error {
	return os.WriteFile(filepath.Join(c.dir, "cgroup.procs"), []byte(strconv.Itoa(pid)), 0)
}

func (c *cgroup) usage() (int64, error) {
	b, err := os.ReadFile(c.file("memory.usage_in_bytes", "memory.current"))
	if err != nil {
		return 0, err
	}
	return strconv.ParseInt(strings.TrimSpace(string(b)), 10, 64)
}

// limit sets the memory limit in bytes, or removes it if n is 0.
func (c *cgroup) limit(n int64) error {
	text := strconv.FormatInt(n, 10)
	if n == 0 {
		text = "-1"
		if c.v2 {
			text = "max"
		}
	}
	return os.WriteFile(c.file("memory.limit_in_bytes", "memory.max"), []byte(text), 0)
}

// kills returns the number of OOM kills in the cgroup.
func (c *cgroup) kills() (int, error) {
	b, err := os.ReadFile(c.file("memory.oom_control", "memory.events"))
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(b)) {
		if rest, ok := strings.CutPrefix(line, "oom_kill "); ok {
			return strconv.Atoi(strings.TrimSpace(rest))
		}
	}
	return 0, fmt.Errorf("env: cgroup %s has no oom_kill counter", c.dir)
}

// remove deletes the cgroup, retrying while its processes exit.
func (c *cgroup) remove() error {
	var err error
	for range 100 {
		if err = os.Remove(c.dir); err == nil || errors.Is(err, os.ErrNotExist) {
			return nil
		}
		time.Sleep(20 * time.Millisecond)
	}
	return err
}
