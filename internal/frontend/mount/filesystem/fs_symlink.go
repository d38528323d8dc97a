package filesystem

import (
	"errors"
	"fmt"
	"strings"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// errSymlinkName rejects a name that ends in the suffix reserved for the keys of symbolic links. A
// file with such a name would later be listed as a link.
var errSymlinkName = fmt.Errorf("keys that end in %s stand for symbolic links; choose another name", symlinkSuffix)

func (fs *FS) Symlink(
	_ <-chan struct{}, in *fuse.InHeader, target, name string, out *fuse.EntryOut,
) fuse.Status {
	unshare := fs.renames.share(fs.inodes.get(in.NodeId))
	defer unshare()
	l := dentry{fs.inodes.get(in.NodeId), name}
	key := fs.keyOf(l, attr{isSymlink: true})
	if len(key) > kvd.MaxKeySize {
		return fuse.Status(syscall.ENAMETOOLONG)
	}
	if strings.HasSuffix(name, symlinkSuffix) {
		return fs.status("make a link", l.parent, errSymlinkName)
	}
	written, err := fs.tree.writeNew(key, target)
	if err != nil {
		return fs.status("make a link", l.parent, err)
	}
	written.isSymlink = true
	fs.removeMarker(l.parent)
	fs.fillEntry(out, fs.inodes.createStored(l, written))
	return fuse.OK
}

// Readlink fetches the current target of a symbolic link, so that opening a file through a link is
// as up to date as opening it by name. The kernel caches targets only on a mount of a revision.
func (fs *FS) Readlink(_ <-chan struct{}, in *fuse.InHeader) ([]byte, fuse.Status) {
	n := fs.inodes.get(in.NodeId)
	target, err := fs.tree.readSymlink(fs.inodes.key(n))
	if errors.Is(err, kvd.ErrNotFound) {
		err = errLookUpAgain
	}
	return target, fs.status("read a link", n, err)
}
