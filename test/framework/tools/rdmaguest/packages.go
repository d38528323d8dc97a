//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// hostPackages lists the required host files and the Debian packages that provide them.
var hostPackages = []struct{ file, pkg string }{
	{"qemu-system-x86_64", "qemu-system-x86"},
	{"busybox", "busybox-static"},
	{"ip", "iproute2"},
	{"rdma", "iproute2"},
	{"ib_read_lat", "perftest"},
	{"ib_read_bw", "perftest"},
	{"ibv_devinfo", "ibverbs-utils"},
	{"rping", "rdmacm-utils"},
	{"gcc", "gcc"},
	{"make", "make"},
	{"strip", "binutils"},
	{"xz", "xz-utils"},
	{"dpkg-deb", "dpkg"},
	{"apt-cache", "apt"},
	{"/usr/include/infiniband/verbs.h", "libibverbs-dev"},
	{"/etc/libibverbs.d/rxe.driver", "ibverbs-providers"},
	{"/usr/include/stdlib.h", "libc6-dev"},
}

// missingPackages returns the required packages that are not installed.
func missingPackages() []string {
	var missing []string
	for _, p := range hostPackages {
		if _, err := find(p.file); err != nil && !slices.Contains(missing, p.pkg) {
			missing = append(missing, p.pkg)
		}
	}
	return missing
}

// systemDirs lists the directories in which Debian's packages install programs.
var systemDirs = []string{"/usr/sbin", "/sbin", "/usr/bin", "/bin"}

// extendPath appends systemDirs to PATH, so that this process and its children can run every program that
// find locates.
func extendPath() error {
	dirs := append(filepath.SplitList(os.Getenv("PATH")), systemDirs...)
	return os.Setenv("PATH", strings.Join(dirs, string(filepath.ListSeparator)))
}

// find locates a program in PATH or the system directories. An absolute path only has to exist.
func find(file string) (string, error) {
	if filepath.IsAbs(file) {
		_, err := os.Stat(file)
		return file, err
	}
	if p, err := exec.LookPath(file); err == nil {
		return p, nil
	}
	for _, dir := range systemDirs {
		if p := filepath.Join(dir, file); executable(p) {
			return p, nil
		}
	}
	return "", fmt.Errorf("%s: %w", file, exec.ErrNotFound)
}

func executable(p string) bool {
	st, err := os.Stat(p)
	return err == nil && st.Mode().IsRegular() && st.Mode().Perm()&0o111 != 0
}

// control is a Debian package's metadata, as printed by apt-cache.
type control struct {
	name, version string
	depends       []string // package names without version constraints
}

// parseControl reads the first stanza of `apt-cache show`.
func parseControl(text string) (control, error) {
	var c control
	for line := range strings.Lines(text) {
		line = strings.TrimRight(line, "\n")
		if line == "" && c.name != "" {
			break
		}
		key, value, ok := strings.Cut(line, ": ")
		if !ok || strings.HasPrefix(line, " ") {
			continue
		}
		switch key {
		case "Package":
			c.name = value
		case "Version":
			c.version = value
		case "Depends":
			for _, d := range strings.Split(value, ",") {
				// Like apt, choose the first alternative.
				d, _, _ = strings.Cut(d, "|")
				d, _, _ = strings.Cut(strings.TrimSpace(d), " ")
				d, _, _ = strings.Cut(d, ":")
				c.depends = append(c.depends, d)
			}
		}
	}
	if c.name == "" || c.version == "" {
		return c, errors.New("output has no package name or version")
	}
	return c, nil
}

// kernelPackages identifies the Debian packages needed to build the guest kernel.
type kernelPackages struct {
	release string            // as printed by uname -r
	series  string            // major and minor version, such as "6.1"
	deps    map[string]string // package -> version
}

var kernelName = regexp.MustCompile(`^linux-image-((\d+\.\d+)\S*-amd64)$`)

// resolveKernel finds Debian's current kernel and its headers and sources. The show function
// returns a package's metadata.
func resolveKernel(show func(pkg string) (control, error)) (kernelPackages, error) {
	k := kernelPackages{deps: map[string]string{}}
	meta, err := show("linux-image-amd64")
	if err != nil {
		return k, err
	}
	for _, d := range meta.depends {
		if m := kernelName.FindStringSubmatch(d); m != nil {
			k.release, k.series = m[1], m[2]
		}
	}
	if k.release == "" {
		return k, fmt.Errorf("linux-image-amd64 %s has no linux-image-VERSION-amd64 among its dependencies: %s",
			meta.version, strings.Join(meta.depends, ", "))
	}
	image, err := show("linux-image-" + k.release)
	if err != nil {
		return k, err
	}
	k.deps[image.name] = image.version
	source, err := show("linux-source-" + k.series)
	if err != nil {
		return k, err
	}
	// The sources must match the kernel's version, or the module will not load.
	k.deps[source.name] = image.version
	todo := []string{"linux-headers-" + k.release}
	for len(todo) > 0 {
		pkg := todo[0]
		todo = todo[1:]
		if k.deps[pkg] != "" {
			continue
		}
		c, err := show(pkg)
		if err != nil {
			return k, err
		}
		k.deps[c.name] = c.version
		for _, d := range c.depends {
			if strings.HasPrefix(d, "linux-headers-") || strings.HasPrefix(d, "linux-kbuild-") {
				todo = append(todo, d)
			}
		}
	}
	return k, nil
}

func aptShow(ctx context.Context) func(string) (control, error) {
	return func(pkg string) (control, error) {
		out, err := exec.CommandContext(ctx, "apt-cache", "show", "--no-all-versions", pkg).Output()
		if err != nil {
			return control{}, fmt.Errorf("apt-cache show %s: %w; check that this host runs Debian and run apt-get update",
				pkg, err)
		}
		c, err := parseControl(string(out))
		if err != nil {
			return c, fmt.Errorf("apt-cache show %s: %w", pkg, err)
		}
		return c, nil
	}
}

// download fetches the packages and unpacks the sources into dir/source and the rest into dir/root.
func (k kernelPackages) download(ctx context.Context, dir string) error {
	args := []string{"-o", "Acquire::Retries=3", "-q", "download"}
	for pkg, version := range k.deps {
		args = append(args, pkg+"="+version)
	}
	if err := runIn(ctx, dir, "apt-get", args...); err != nil {
		return fmt.Errorf("%w\nif a file was not found, run apt-get update", err)
	}
	debs, err := filepath.Glob(filepath.Join(dir, "*.deb"))
	if err != nil {
		return err
	}
	for _, deb := range debs {
		pkg, _, _ := strings.Cut(filepath.Base(deb), "_")
		to := "root"
		if strings.HasPrefix(pkg, "linux-source-") {
			to = "source"
		}
		if err := runIn(ctx, dir, "dpkg-deb", "-x", deb, to); err != nil {
			return err
		}
		if err := os.Remove(deb); err != nil {
			return err
		}
	}
	return nil
}

// runIn runs a program in dir. On failure, the error includes the end of its output.
func runIn(ctx context.Context, dir, name string, args ...string) error {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s %s: %w\n%s", name, strings.Join(args, " "), err, tail(string(out), 30))
	}
	return nil
}

func tail(text string, lines int) string {
	all := strings.Split(strings.TrimRight(text, "\n"), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}
