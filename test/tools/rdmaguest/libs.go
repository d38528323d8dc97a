//go:build linux

package main

import (
	"debug/elf"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
)

// libDirs lists the host's default shared library directories.
var libDirs = []string{
	"/usr/lib/x86_64-linux-gnu", "/lib/x86_64-linux-gnu", "/usr/lib64", "/lib64", "/usr/lib", "/lib", "/usr/local/lib",
}

// guestLibDir is a directory that the guest's dynamic loader searches without ld.so.cache.
const guestLibDir = "/usr/lib/x86_64-linux-gnu"

// isELF reports whether file starts with the ELF magic number.
func isELF(file string) (bool, error) {
	f, err := os.Open(file)
	if err != nil {
		return false, err
	}
	defer func() { _ = f.Close() }()
	var magic [4]byte
	_, err = io.ReadFull(f, magic[:])
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return false, nil
	}
	return err == nil && string(magic[:]) == elf.ELFMAG, err
}

// elfDeps returns the shared libraries and the dynamic loader, if any, that the given file
// requires.
func elfDeps(file string) (libs []string, loader string, err error) {
	f, err := elf.Open(file)
	if err != nil {
		return nil, "", fmt.Errorf("%s: %w", file, err)
	}
	defer func() { _ = f.Close() }()
	for _, p := range f.Progs {
		if p.Type == elf.PT_INTERP {
			b, err := io.ReadAll(p.Open())
			if err != nil {
				return nil, "", fmt.Errorf("%s: %w", file, err)
			}
			loader = strings.TrimRight(string(b), "\x00")
		}
	}
	if f.Section(".dynamic") == nil {
		return nil, loader, nil
	}
	libs, err = f.ImportedLibraries()
	if err != nil {
		return nil, "", fmt.Errorf("%s: %w", file, err)
	}
	return libs, loader, nil
}

// addWithLibs adds a host file to the archive under the given name, along with any shared libraries
// it requires.
func addWithLibs(a *archive, file, name string) error {
	if err := addFile(a, file, name); err != nil {
		return err
	}
	ok, err := isELF(file)
	if err != nil || !ok {
		return err
	}
	libs, loader, err := elfDeps(file)
	if err != nil {
		return err
	}
	if loader != "" && !a.has(loader) && !a.has("/usr"+loader) {
		if err := addFile(a, loader, "/usr"+strings.TrimPrefix(loader, "/usr")); err != nil {
			return err
		}
	}
	for _, lib := range libs {
		if err := addLib(a, lib); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
	}
	return nil
}

func addLib(a *archive, lib string) error {
	name := filepath.Join(guestLibDir, lib)
	if a.has(name) {
		return nil
	}
	for _, dir := range libDirs {
		file := filepath.Join(dir, lib)
		if _, err := os.Stat(file); err == nil {
			return addWithLibs(a, file, name)
		}
	}
	return fmt.Errorf("library %s not found in %s", lib, strings.Join(libDirs, ", "))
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
