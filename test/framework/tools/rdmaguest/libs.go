//go:build linux

package main

import (
	"debug/elf"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// guestLibDir is a directory that the guest's dynamic loader searches without ld.so.cache.
const guestLibDir = "/usr/lib/x86_64-linux-gnu"

// isDynamic reports whether file is an ELF file that may need shared libraries.
func isDynamic(file string) bool {
	f, err := elf.Open(file)
	if err != nil {
		return false
	}
	defer func() { _ = f.Close() }()
	return f.Section(".dynamic") != nil
}

// addWithLibs adds a host file to the archive under the given name, along with any shared libraries
// it requires.
func addWithLibs(a *archive, file, name string) error {
	if err := addFile(a, file, name); err != nil || !isDynamic(file) {
		return err
	}
	libs, err := exec.Command("ldd", file).Output()
	if err != nil {
		return fmt.Errorf("ldd %s: %w", file, err)
	}
	for line := range strings.Lines(string(libs)) {
		lib, _, _ := strings.Cut(strings.TrimSpace(line), " (0x") // without its address
		if soname, path, ok := strings.Cut(lib, " => "); ok {
			err = addFile(a, path, filepath.Join(guestLibDir, soname))
		} else if filepath.IsAbs(lib) { // the dynamic loader
			err = addFile(a, lib, "/usr"+strings.TrimPrefix(lib, "/usr"))
		}
		if err != nil {
			return fmt.Errorf("add a library of %s: %s: %w", file, lib, err)
		}
	}
	return nil
}

// addFile adds a host file to the archive under the given name, following symbolic links.
func addFile(a *archive, file, name string) error {
	f, err := os.Open(file)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	st, err := f.Stat()
	if err != nil {
		return err
	}
	a.file(name, uint32(st.Mode().Perm()), st.Size(), f)
	return a.err
}

// addTree adds a file or directory tree, along with the shared libraries of its executables.
func addTree(a *archive, from, to string) error {
	st, err := os.Stat(from)
	if err != nil {
		return err
	}
	if !st.IsDir() {
		return addWithLibs(a, from, to)
	}
	return filepath.WalkDir(from, func(p string, d os.DirEntry, err error) error {
		if err != nil {
			return err
		}
		rel, err := filepath.Rel(from, p)
		if err != nil {
			return err
		}
		name := filepath.Join(to, rel)
		switch {
		case d.IsDir():
			a.dir(name)
			return a.err
		case d.Type()&os.ModeSymlink != 0:
			target, err := os.Readlink(p)
			if err != nil {
				return err
			}
			a.symlink(name, target)
			return a.err
		case d.Type().IsRegular():
			return addWithLibs(a, p, name)
		}
		return nil // Skip sockets, pipes and devices.
	})
}
