//go:build linux

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// cacheVersion is part of the kernel cache key. Increment it when the cached files change.
const cacheVersion = "4"

// kernel describes a cached guest kernel.
type kernel struct {
	Release string
	Image   string   // path of vmlinux or vmlinuz
	Modules []string // module paths in load order
}

// ensureKernel returns the cached kernel, building it from Debian packages if necessary. A file
// lock serializes concurrent builds.
func ensureKernel(ctx context.Context) (*kernel, error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		return nil, err
	}
	base := filepath.Join(cache, "kvd-rdmaguest")
	if err := os.MkdirAll(base, 0o755); err != nil {
		return nil, err
	}
	lock, err := os.OpenFile(filepath.Join(base, "lock"), os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return nil, err
	}
	defer func() { _ = lock.Close() }() // Closing the file releases the lock.
	if err := unix.Flock(int(lock.Fd()), unix.LOCK_EX); err != nil {
		return nil, fmt.Errorf("%s: %w", lock.Name(), err)
	}
	packages, err := resolveKernel(aptShow(ctx))
	if err != nil {
		// Without apt package lists, fall back to any cached kernel.
		if k := anyKernel(base); k != nil {
			return k, nil
		}
		return nil, err
	}
	dir := filepath.Join(base, packages.key())
	if k, err := loadKernel(dir); err == nil {
		return k, nil
	} else if !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	fmt.Fprintf(os.Stderr, "Preparing Debian's kernel %s for the virtual machine.\n"+
		"This takes about a minute, and later runs reuse the result.\n", packages.release)
	work, err := os.MkdirTemp(base, "building-")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(work) }()
	if err := packages.download(ctx, work); err != nil {
		return nil, err
	}
	out := filepath.Join(work, "kernel")
	if err := buildKernel(ctx, packages, work, out); err != nil {
		return nil, err
	}
	// Remove older kernels from the cache.
	old, err := filepath.Glob(filepath.Join(base, "kernel-*"))
	if err != nil {
		return nil, err
	}
	for _, o := range old {
		if err := os.RemoveAll(o); err != nil {
			return nil, err
		}
	}
	if err := os.Rename(out, dir); err != nil {
		return nil, err
	}
	return loadKernel(dir)
}

// anyKernel returns a complete kernel from the cache, or nil if there is none.
func anyKernel(base string) *kernel {
	dirs, err := filepath.Glob(filepath.Join(base, "kernel-"+cacheVersion+"-*"))
	if err != nil {
		return nil
	}
	for _, dir := range dirs {
		if k, err := loadKernel(dir); err == nil {
			return k
		}
	}
	return nil
}

func (k kernelPackages) key() string {
	return "kernel-" + cacheVersion + "-" + k.release + "-" +
		strings.ReplaceAll(k.deps["linux-image-"+k.release], "/", "_")
}

// loadKernel reads the output of buildKernel and resolves its paths against dir.
func loadKernel(dir string) (*kernel, error) {
	b, err := os.ReadFile(filepath.Join(dir, "kernel.json"))
	if err != nil {
		return nil, err
	}
	var k kernel
	if err := json.Unmarshal(b, &k); err != nil {
		return nil, fmt.Errorf("parse %s: %w; remove its directory to rebuild the kernel cache",
			filepath.Join(dir, "kernel.json"), err)
	}
	k.Image = filepath.Join(dir, k.Image)
	for i, m := range k.Modules {
		k.Modules[i] = filepath.Join(dir, m)
		if _, err := os.Stat(k.Modules[i]); err != nil {
			return nil, fmt.Errorf("kernel cache is damaged: %w; remove %s", os.ErrInvalid, dir)
		}
	}
	return &k, nil
}

// buildKernel collects the kernel image and required modules from the unpacked packages into the
// output directory.
func buildKernel(ctx context.Context, p kernelPackages, work, out string) error {
	root := filepath.Join(work, "root")
	siw, err := buildSIW(ctx, p, work)
	if err != nil {
		return fmt.Errorf("build the soft-iWARP module (siw): %w", err)
	}
	modules := filepath.Join(root, "lib/modules", p.release)
	if _, err := os.Stat(modules); err != nil {
		modules = filepath.Join(root, "usr/lib/modules", p.release)
	}
	index, err := moduleIndex(filepath.Join(modules, "kernel"))
	if err != nil {
		return err
	}
	index["siw"] = siw
	text, err := os.ReadFile(filepath.Join(modules, "modules.builtin"))
	if err != nil {
		return err
	}
	order, err := loadOrder(wantModules, index, parseBuiltin(string(text)), moduleDepends)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(out, 0o755); err != nil {
		return err
	}
	k := kernel{Release: p.release, Image: "vmlinux"}
	image := filepath.Join(root, "boot/vmlinuz-"+p.release)
	err = unpackKernel(ctx, image, filepath.Join(out, k.Image))
	if errors.Is(err, errNotXZ) {
		k.Image = "vmlinuz"
		err = os.Rename(image, filepath.Join(out, k.Image))
	}
	if err != nil {
		return err
	}
	for _, file := range order {
		name := filepath.Base(file)
		// Stripping also removes the module signature, which takes 250 ms to verify under
		// emulation.
		if err := runIn(ctx, work, "strip", "--strip-debug", "-o", filepath.Join(out, name), file); err != nil {
			return err
		}
		k.Modules = append(k.Modules, name)
	}
	b, err := json.MarshalIndent(k, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(out, "kernel.json"), b, 0o644)
}

// buildSIW compiles the soft-iWARP module, which Debian does not ship, and returns its path.
func buildSIW(ctx context.Context, p kernelPackages, work string) (string, error) {
	const siwDir = "drivers/infiniband/sw/siw"
	tree := "linux-source-" + p.series
	tarball := filepath.Join(work, "source/usr/src", tree+".tar.xz")
	if err := runIn(ctx, work, "tar", "-xJf", tarball, tree+"/"+siwDir); err != nil {
		return "", err
	}
	// The headers' Makefile assumes that they are installed in /usr/src. Point it at the unpacked
	// copy.
	headers := filepath.Join(work, "root/usr/src/linux-headers-"+p.release)
	makefile := filepath.Join(headers, "Makefile")
	text, err := os.ReadFile(makefile)
	if err != nil {
		return "", err
	}
	text = installedInclude.ReplaceAll(text, []byte("include "+filepath.Join(work, "root")+"/usr/src/"))
	if err := os.WriteFile(makefile, text, 0o644); err != nil {
		return "", err
	}
	dir := filepath.Join(work, tree, siwDir)
	jobs := "-j" + strconv.Itoa(runtime.NumCPU())
	if err := runIn(ctx, headers, "make", jobs, "M="+dir, "CONFIG_RDMA_SIW=m", "modules"); err != nil {
		return "", err
	}
	return filepath.Join(dir, "siw.ko"), nil
}

var installedInclude = regexp.MustCompile(`(?m)^include /usr/src/`)
