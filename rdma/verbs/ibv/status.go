package ibv

import (
	"fmt"
	"path/filepath"
	"strings"
)

// BuildRemedy says how to get verbs support into a program that lacks it.
const BuildRemedy = "rebuild the program for Linux with a C compiler and CGO_ENABLED=1"

// LibraryStatus describes the RDMA support of this binary and host.
type LibraryStatus struct {
	// Built reports whether verbs support was compiled in. BuildNote describes the build, for
	// example "built without cgo".
	Built     bool
	BuildNote string
	Verbs     Library // libibverbs; always required
	RDMACM    Library // librdmacm; required for iWARP
}

// Library is one shared library.
type Library struct {
	Name    string // for example, libibverbs.so.1
	Found   bool
	Path    string // file that was loaded
	Version string // parsed from the file name; "" if unknown
	Err     string // why loading failed
}

// Status loads the libraries on first use and reports the result. It does not need a device.
func Status() LibraryStatus { return cStatus() }

// Available returns nil if libibverbs is usable, whether or not there is a device. Otherwise it
// returns ErrUnavailable with the cause and the fix.
func Available() error {
	s := Status()
	if !s.Built {
		return fmt.Errorf("%w: %s; %s", ErrUnavailable, s.BuildNote, BuildRemedy)
	}
	return s.Verbs.available("libibverbs (Debian: libibverbs1 and ibverbs-providers, Fedora: libibverbs)")
}

// RDMACMAvailable is like Available but also requires librdmacm.
func RDMACMAvailable() error {
	if err := Available(); err != nil {
		return err
	}
	return Status().RDMACM.available("librdmacm (Debian: librdmacm1, Fedora: librdmacm)")
}

func (l Library) available(install string) error {
	if l.Found {
		return nil
	}
	return fmt.Errorf("%w: %s: %s: install %s", ErrUnavailable, l.Name, l.Err, install)
}

// libraryVersion extracts the version from a file name such as libibverbs.so.1.14.44.0. It returns
// "" for a bare soname.
func libraryVersion(soname, path string) string {
	base := filepath.Base(path)
	stem, _, _ := strings.Cut(soname, ".so.")
	v, ok := strings.CutPrefix(base, stem+".so.")
	if !ok || base == soname {
		return ""
	}
	return v
}
