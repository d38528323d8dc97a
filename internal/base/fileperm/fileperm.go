// Package fileperm passes the mode, owner and access control list of a file on to one that replaces it.
package fileperm

import (
	"errors"
	"io/fs"
	"os"
	"runtime"
	"syscall"

	"golang.org/x/sys/unix"
)

// aclAttribute is the extended attribute in which Linux keeps an access control list.
// The group bits of a file that has one only limit its entries. They would admit other users under
// another list or none, so they are cleared if the list cannot be passed on.
const aclAttribute = "system.posix_acl_access"

const (
	groupBits fs.FileMode = 0o070
	otherBits fs.FileMode = 0o007
)

// Permissions say who may use a file.
type Permissions struct {
	Mode     fs.FileMode // a file's lacks the set-user-ID and set-group-ID bits, which new contents must not get
	uid, gid int
	acl      []byte // nil if the file has none
}

// Private returns permissions that admit only a file's owner.
func Private() *Permissions {
	const unchanged = -1
	return &Permissions{Mode: 0o600, uid: unchanged, gid: unchanged}
}

// Read returns the permissions of a file or directory.
func Read(f *os.File) (*Permissions, error) {
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	st := info.Sys().(*syscall.Stat_t)
	p := &Permissions{Mode: info.Mode().Perm(), uid: int(st.Uid), gid: int(st.Gid)}
	if info.IsDir() {
		p.Mode |= info.Mode() & (fs.ModeSetgid | fs.ModeSticky)
	}
	acl := make([]byte, 4096)
	if n, err := unix.Fgetxattr(int(f.Fd()), aclAttribute, acl); err == nil {
		p.acl = acl[:n]
	} else if !hasNoACL(err) {
		p.Mode &^= groupBits
	}
	return p, nil
}

// Apply gives f the permissions, as far as this process may and the file system has them.
func (p *Permissions) Apply(f *os.File) error {
	mode := p.Mode
	if f.Chown(-1, p.gid) != nil {
		// The file now belongs to another group, which must get no more than everyone does.
		mode &^= groupBits &^ ((mode & otherBits) << 3)
	}
	if p.applyACL(f) != nil {
		mode &^= groupBits
	}
	err := f.Chmod(mode)
	_ = f.Chown(p.uid, -1) // only root may
	if errors.Is(err, errors.ErrUnsupported) || errors.Is(err, fs.ErrPermission) {
		return nil // the file system has one mode for all files, as most FUSE and SMB mounts do
	}
	return err
}

func (p *Permissions) applyACL(f *os.File) error {
	if p.acl != nil {
		return unix.Fsetxattr(int(f.Fd()), aclAttribute, p.acl, 0)
	}
	// The file may have inherited one from its directory.
	if _, err := unix.Fgetxattr(int(f.Fd()), aclAttribute, nil); hasNoACL(err) {
		return nil
	}
	return unix.Fremovexattr(int(f.Fd()), aclAttribute)
}

// hasNoACL reports whether the result of reading aclAttribute shows that the file lacks it.
func hasNoACL(err error) bool {
	return runtime.GOOS != "linux" || errors.Is(err, unix.ENODATA) || errors.Is(err, errors.ErrUnsupported)
}
